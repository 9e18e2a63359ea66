//! Runs consecutive calls of a handler that takes `&mut Transaction` in one savepoint.
//!
//! The handler only borrows the savepoint, so it cannot end it, and any failed call rolls back the whole batch.

use handstamp_flow::{StepResult, TransactionMachine};
use sqlx::Connection as _;
use sqlx_core::transaction::TransactionManager as _;

use super::{Executor, Failure, Inbox, Input, Store, out_of_order};
use crate::apply::call::limited;
use crate::handler::adapter;

impl<DB: Store> Executor<'_, DB> {
    /// Calls the handler from `first` on, until something else needs the connection. Returns the last call's result.
    pub(super) async fn call_in_savepoint(
        &mut self,
        first: usize,
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        self.at = first;
        let called = self.consecutive_calls(machine, inbox).await;
        let Some(key) = self.batch[self.at].key.clone() else { return self.failed(out_of_order()) };
        inbox.select_message(key);
        let Err(failure) = called else { return StepResult::Done };
        let failure = inbox.classify(failure).await;
        self.note_rejection(&failure);
        self.failed(failure)
    }

    async fn consecutive_calls(
        &mut self,
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> Result<(), Failure> {
        let (spec, code) = (&self.handler.spec, &self.handler.code);
        let watcher = inbox.transaction().watch_locks();
        let connection = inbox.transaction().connection();
        let begin = async { connection.begin().await.map_err(Failure::from_handler) };
        let mut savepoint = limited(spec, begin, self.cancel.as_mut()).await?;
        let depth = DB::TransactionManager::get_transaction_depth(&savepoint);
        loop {
            let arguments = Input::One(self.batch[self.at].each.take().ok_or_else(out_of_order)?);
            let call = code.call_in_savepoint(arguments, &mut savepoint);
            watcher.restarted().run(limited(spec, call, self.cancel.as_mut())).await?;
            let is_intact = DB::TransactionManager::get_transaction_depth(&savepoint) == depth;
            let Some(next) =
                machine.call_after(self.at).filter(|_| is_intact && !self.monitor.is_check_due())
            else {
                break;
            };
            machine.advance(StepResult::Done);
            self.at = next;
        }
        let release = async { adapter::release(savepoint).await.map_err(Failure::from_handler) };
        watcher.restarted().run(limited(spec, release, self.cancel.as_mut())).await
    }
}
