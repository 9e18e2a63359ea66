//! Keeps one call of a batch from rolling back the writes of others, at no cost per call.
//!
//! sqlx names savepoints by depth, and leaves one defined after rolling back to it. If a later call drops a pending nested
//! `commit()`, sqlx sends RELEASE and then ROLLBACK TO, which reaches that older savepoint. It is then still defined,
//! so a batch that ends without any is safe.

use std::sync::atomic::Ordering;

use sqlx::Connection as _;

use super::{Executor, out_of_order};
use crate::api::handler::adapter;
use crate::api::spec::Input;
use crate::api::{Inbox, Store};
use crate::apply::call::limited;
use crate::apply::instance::HandlerInstance;
use crate::failure::Failure;
use crate::transaction::nesting;
use handstamp_core::message::Span;
use handstamp_flow::{StepResult, TransactionMachine};

/// Releasing the savepoint behind `&mut Transaction` would hide the nested ones that are left. So the calls run in one
/// with their name, whose release leaves a savepoint defined if they have. A rollback to it closes the cursor.
const ENTER: &str = "RELEASE _sqlx_savepoint_1; SAVEPOINT _sqlx_savepoint_2; SAVEPOINT _sqlx_savepoint_1;
                     DECLARE handstamp_batch CURSOR FOR SELECT";
const LEAVE: &str = "CLOSE handstamp_batch; RELEASE _sqlx_savepoint_2; SAVEPOINT _sqlx_savepoint_1";

/// What a transaction does about the savepoints that its calls leave defined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Savepoints {
    /// No later call can reach them.
    Harmless,
    /// It rolls back if there is one.
    Refused,
    /// It removes them after each call.
    PerCall,
}

impl Savepoints {
    pub(super) fn of<DB: Store>(handler: &HandlerInstance<DB>, messages: usize) -> Self {
        let spec = &handler.spec;
        if messages == 1 || spec.records || spec.span == Span::Many {
            Self::Harmless
        } else if !handler.leaves_savepoints.load(Ordering::Relaxed) {
            Self::Refused
        } else if spec.shares_savepoint {
            // Each call then gets a `Transaction` of its own.
            Self::Harmless
        } else {
            Self::PerCall
        }
    }
}

impl<DB: Store> Executor<'_, DB> {
    /// Returns whether this call and the next can borrow one `Transaction`. Neither can end it, and any failed call rolls
    /// back the whole batch.
    pub(super) fn shares_savepoint(&self, index: usize, machine: &TransactionMachine) -> bool {
        self.handler.spec.shares_savepoint
            && self.savepoints == Savepoints::Refused
            && self.handler.open_predecessor().is_none()
            && !self.monitor.is_check_due()
            && machine.call_after(index).is_some()
    }

    /// Calls the handler from `first` on, until something else needs the connection. Returns the last call's result.
    pub(super) async fn call_in_savepoint(
        &mut self,
        first: usize,
        machine: &mut TransactionMachine,
        inbox: &mut Inbox<DB>,
    ) -> StepResult {
        self.at = first;
        let called = self.consecutive_calls(machine, inbox).await;
        let Some(key) = self.members[self.at].key.clone() else { return self.failed(out_of_order()) };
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
        let begin = async {
            let mut savepoint = connection.begin().await.map_err(Failure::from_handler)?;
            DB::run_script(&mut savepoint, ENTER).await.map(|()| savepoint).map_err(Failure::from_handler)
        };
        let mut savepoint = limited(spec, begin, self.cancel.as_mut()).await?;
        let depth = nesting::depth::<DB>(&savepoint);
        loop {
            let arguments = Input::One(self.members[self.at].each.take().ok_or_else(out_of_order)?);
            let call = code.call_in_savepoint(arguments, &mut savepoint);
            watcher.restarted().run(limited(spec, call, self.cancel.as_mut())).await?;
            let is_intact = nesting::depth::<DB>(&savepoint) == depth;
            let Some(next) =
                machine.call_after(self.at).filter(|_| is_intact && !self.monitor.is_check_due())
            else {
                break;
            };
            machine.advance(StepResult::Done);
            self.at = next;
        }
        let release = async {
            if nesting::depth::<DB>(&savepoint) == depth {
                DB::run_script(&mut savepoint, LEAVE).await.map_err(Failure::from_handler)?;
            }
            adapter::release(savepoint).await.map_err(Failure::from_handler)
        };
        watcher.restarted().run(limited(spec, release, self.cancel.as_mut())).await
    }
}
