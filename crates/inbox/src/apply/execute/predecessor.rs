//! The executor's claim in a predecessor's table, around a call.
//!
//! A failed call rolls back its whole transaction, so that row never commits without the handler's writes.

use super::Executor;
use crate::api::spec::Input;
use crate::api::{Inbox, Store};
use crate::apply::PredecessorClaim;
use crate::apply::call::{cancelled, limited};
use crate::db::ConsumerId;
use crate::failure::{Failure, FailureKind};
use handstamp_core::key::Key;
use handstamp_flow::TransactionMachine;

impl<DB: Store> Executor<'_, DB> {
    /// Calls the handler, unless the predecessor has applied the event.
    pub(super) async fn call_with_claim(
        &mut self,
        claim: &PredecessorClaim,
        (key, arguments): (&Key, Input),
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let spec = &self.handler.spec;
        let ids = claim.spellings(spec, self.members[self.at].message, key)?;
        let watcher = inbox.transaction().watch_locks();
        let before = claim.before_call::<DB>(inbox.transaction().connection(), &ids);
        let uses = match Box::pin(watcher.run(limited(spec, before, self.cancel.as_mut()))).await {
            Ok(Some(uses)) => uses,
            Ok(None) => {
                machine.skip_for_predecessor();
                return Ok(());
            }
            Err(failure) => {
                self.has_failed_to_claim = true;
                return Err(Box::pin(inbox.classify(failure)).await);
            }
        };
        self.call_handler(arguments, inbox).await?;
        let after = claim.after_call::<DB>(spec, inbox.transaction().connection(), &ids, uses);
        Box::pin(limited(spec, after, self.cancel.as_mut())).await
    }

    /// After a rollback, finds out whether a claim failed because its table is gone or fenced. It then reruns the batch if the
    /// switch has ended or another worker has proved the claim, and otherwise blames no message.
    pub(super) async fn notice_end_of_switch(&mut self, consumer: ConsumerId) {
        let kind = self.failure.as_ref().map(Failure::kind).filter(|kind| *kind != FailureKind::Cancelled);
        let Some(claim) =
            self.handler.predecessor.get().filter(|_| self.has_failed_to_claim && kind.is_some())
        else {
            return;
        };
        let was_proved = claim.is_proved();
        let accepts_ids = Box::pin(claim.register(self.context.connections.pool(), consumer)).await;
        if !claim.is_active() || claim.is_proved() != was_proved {
            self.monitor.report.needs_precaution = true;
            self.failure = Some(cancelled());
        } else if kind == Some(FailureKind::Handler) && !matches!(accepts_ids, Ok(true)) {
            let text = "the predecessor's table accepts no id: remove its fence until `handstamp consumers end-switch` has run";
            self.failure = Some(Failure::new(FailureKind::Environment, text));
        }
    }
}
