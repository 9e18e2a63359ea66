//! The executor's claim in a predecessor's table, directly before a call.
//!
//! A failed call rolls back its whole transaction, so that row never commits without the handler's writes.

use super::Executor;
use crate::api::{Inbox, Store};
use crate::apply::call::{cancelled, limited};
use crate::db::ConsumerId;
use crate::failure::{Condition, Failure};
use handstamp_core::key::Key;
use handstamp_flow::{Disposition, TransactionMachine};

impl<DB: Store> Executor<'_, DB> {
    /// Returns whether the handler must be called, because no predecessor has applied the event.
    pub(super) async fn claim_from_predecessor(
        &mut self,
        key: &Key,
        inbox: &mut Inbox<DB>,
    ) -> Result<bool, Failure> {
        let Some(claim) = self.handler.open_predecessor() else { return Ok(true) };
        let watcher = inbox.transaction().watch_locks();
        let take = claim.take::<DB>(inbox.transaction().connection(), key);
        match Box::pin(watcher.run(limited(&self.handler.spec, take, self.cancel.as_mut()))).await {
            Ok(true) => Ok(true),
            Ok(false) => {
                self.applied_by_predecessor.push(self.at);
                Ok(false)
            }
            Err(failure) => Err(Box::pin(inbox.classify(failure)).await),
        }
    }

    /// After a rollback, reruns the batch if the predecessor's table is gone because the switch has ended.
    pub(super) async fn notice_end_of_switch(&mut self, consumer: ConsumerId) {
        let is_missing =
            self.failure.as_ref().and_then(Failure::condition) == Some(Condition::UndefinedObject);
        if let Some(claim) = self.handler.open_predecessor().filter(|_| is_missing)
            && Box::pin(claim.register(self.context.connections.pool(), consumer)).await.is_ok()
            && !claim.is_open()
        {
            self.monitor.report.needs_precaution = true;
            self.failure = Some(cancelled());
        }
    }

    /// Returns each message's outcome. The machine counts one that the predecessor applied as applied, and keeps its key.
    pub(super) fn dispositions(&self, machine: &TransactionMachine) -> Vec<Disposition> {
        let outcome = |(index, disposition)| match disposition {
            Disposition::Applied if self.applied_by_predecessor.contains(&index) => Disposition::Duplicate,
            other => other,
        };
        machine.dispositions().enumerate().map(outcome).collect()
    }
}
