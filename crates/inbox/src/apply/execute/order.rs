//! The executor's checks that its messages may run now: in order, and beside no other message of their units.

use super::Executor;
use crate::api::{Inbox, Store};
use crate::apply::context::CallPhase;
use crate::apply::{Origin, QueueOrigin, holding, units};
use crate::db::ConsumerId;
use crate::failure::{CancelCause, Failure};
use crate::transaction::claim::{Claim, UnitWait};
use crate::waiting::transitions;
use handstamp_flow::TransactionMachine;

impl<DB: Store> Executor<'_, DB> {
    fn must_wait(&mut self, index: usize, cause: CancelCause) -> Failure {
        self.at = index;
        units::waiting(cause)
    }

    /// Keeps a queue's messages from overtaking those that a failover may have lost. A call that was made is recorded.
    pub(super) fn check_server(&self, claim: &Claim) -> Result<(), Failure> {
        match self.context.batch.origin {
            Origin::Queue(QueueOrigin { server_started_ms: opened_on @ Some(_), .. })
                if opened_on != claim.server_started_ms && !matches!(self.phase, CallPhase::Made(_)) =>
            {
                let text = "the database server has been restarted or replaced; opening the queue again";
                Err(Failure::cancelled(CancelCause::OtherServerRun, text))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether it had to wait.
    pub(super) async fn lock_units(&mut self, inbox: &mut Inbox<DB>) -> Result<bool, Failure> {
        match self.context.units.lock::<DB>(inbox.transaction().connection(), self.context.consumer).await? {
            UnitWait::TimedOut(number) => {
                Err(self.must_wait(self.context.units.first_with_lock(number), CancelCause::BehindWaiting))
            }
            wait => Ok(wait == UnitWait::Waited),
        }
    }

    /// Checks the batch's own rows if its messages waited in the database, and otherwise the rows that block them.
    pub(super) async fn check_waiting(
        &mut self,
        consumer: ConsumerId,
        claim: &mut Claim,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let connection = inbox.transaction().connection();
        let batch = self.context.batch;
        if let Some(waiting) = batch.waiting() {
            // A call that was made is recorded, even if its replay was cancelled meanwhile.
            if !matches!(self.phase, CallPhase::Made(_)) {
                waiting.check::<DB>(connection, consumer, claim).await?;
            }
            if claim.uses_snapshot {
                transitions::lock_for_closing::<DB>(connection, &waiting.ids()).await?;
            }
        } else if self.context.stored_block
            && let Some((first, cause)) = holding::first_waiting::<DB>(
                connection,
                consumer,
                (&batch.origin, &self.handler.spec.options),
                &mut self.members,
                &mut claim.found,
            )
            .await?
        {
            return Err(self.must_wait(first, cause));
        }
        Ok(())
    }

    /// Enters the units that the claim could not. `waited` says whether an exclusive lock had to wait.
    pub(super) async fn enter_units(
        &mut self,
        machine: &TransactionMachine,
        waited: bool,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let units = &self.context.units;
        if !(0..self.members.len()).any(|index| machine.is_handled(index)) {
            return Ok(());
        }
        let waited = if units.locks.is_exclusive { waited } else { self.lock_units(inbox).await? };
        if waited && self.monitor.report.uses_snapshot {
            return Err(self.must_wait(0, CancelCause::OldSnapshot));
        }
        Ok(())
    }
}
