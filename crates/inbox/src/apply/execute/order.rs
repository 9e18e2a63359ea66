//! The executor's checks that its messages may run now: in order, and beside no other message of their units.

use futures_util::FutureExt as _;

use super::Executor;
use crate::api::{Inbox, Store};
use crate::apply::call::cancelled;
use crate::apply::context::CallPhase;
use crate::apply::{Task, rescued, units};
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
                waiting.check::<DB>(connection, consumer, batch.run_mode()).await?;
            }
            if claim.uses_snapshot {
                transitions::lock_for_closing::<DB>(connection, &waiting.ids()).await?;
            }
        } else if self.context.stored_block
            && let Some((first, cause)) = rescued::first_waiting::<DB>(
                connection,
                consumer,
                &batch.origin,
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
        consumer: ConsumerId,
        waited: bool,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let units = &self.context.units;
        let runs = |index| machine.is_handled(index);
        if !(0..self.members.len()).any(runs) {
            return Ok(());
        }
        let waited = if units.locks.is_exclusive { waited } else { self.lock_units(inbox).await? };
        if waited && self.monitor.report.uses_snapshot {
            return Err(self.must_wait(0, CancelCause::OldSnapshot));
        }
        if self.context.batch.run_mode().waits_for_retries()
            && let Some((index, retries)) =
                units.first_behind::<DB>(inbox.transaction().connection(), consumer, runs).await?
        {
            self.earlier_retries = retries;
            return Err(self.must_wait(index, CancelCause::BehindWaiting));
        }
        Ok(())
    }

    /// Fails a rehearsal whose handler and deferred constraints have succeeded, so that it rolls back.
    pub(super) async fn end_rehearsal(
        &mut self,
        machine: &TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let is_rehearsal =
            matches!((&self.context.batch.task, &*self.phase), (Task::Rehearse, CallPhase::None));
        // The guard reports a handler that ended its transaction.
        if !is_rehearsal
            || !machine.is_handled(0)
            || inbox.inspect_batch(true, self.cancel.as_mut().map(|()| cancelled())).await?.ended
        {
            return Ok(());
        }
        Err(Failure::cancelled(CancelCause::Rehearsed, "the rehearsal succeeded, and was rolled back"))
    }
}
