//! Runs a batch as the runtime does, and reports its result.

use handstamp_flow::waiting::unit_backoff;
use handstamp_flow::{BatchId, BatchReport, Millis, Outcome, TransactionTask};

use super::database::Database;
use super::scenario::{MessageId, Scenario};
use super::transaction::{Ending, Transaction};
use crate::check::Checked;
use crate::report::Report;

/// What batches and workers act on.
pub(super) struct Environment {
    pub(super) scenario: Scenario,
    pub(super) database: Database,
    pub(super) now: u64,
    pub(super) report: Report,
}

/// A batch that a scheduler has started.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) worker: u32,
    pub(super) id: BatchId,
    pub(super) is_waiting: bool,
    pub(super) task: TransactionTask,
    pub(super) messages: Vec<MessageId>,
}

/// A running batch.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) request: Request,
    pub(super) transaction: Transaction,
}

impl Run {
    pub(super) fn new(env: &Environment, request: Request) -> Self {
        let row =
            |id: &MessageId| (*id, env.database.letters.get(id).copied().filter(|_| request.is_waiting));
        let transaction = match request.task {
            TransactionTask::Park => Transaction::statement(env.now),
            TransactionTask::Apply => {
                Transaction::new(env, request.is_waiting, request.messages.iter().map(row).collect())
            }
        };
        Self { request, transaction }
    }

    /// Runs the transaction up to its commit, unless one that began earlier has or awaits a conflicting lock.
    pub(super) fn try_lock(&mut self, env: &Environment, earlier: &[Self]) {
        if self.transaction.can_lock(earlier.iter().map(|other| &other.transaction)) {
            self.transaction.execute(env);
        }
    }

    /// Ends the transaction, and returns what the scheduler is told.
    pub(super) fn end(&mut self, env: &mut Environment) -> Checked<(Outcome, BatchReport)> {
        let (first, report) = (self.request.messages[0], BatchReport::default());
        if self.request.task == TransactionTask::Park {
            env.database.park(env.now, first);
            return Ok((Outcome::Done, BatchReport { parked: 1, scheduled: 1, ..report }));
        }
        Ok(match self.transaction.end(env)? {
            Ending::Committed { applied, blocked } => {
                let handlers = Millis(applied as u64 * env.scenario.call_time);
                (Outcome::Done, BatchReport { handlers, applied, blocked, ..report })
            }
            Ending::Failed(index) => {
                if let Some(backoff) = unit_backoff(self.transaction.elapsed(env.now))
                    && self.transaction.is_exclusive()
                {
                    env.database.back_off_unit(&env.scenario, first, env.now + backoff.0);
                }
                let retry_after = env.scenario.retry_after;
                (
                    Outcome::Failed,
                    BatchReport { in_handler: true, culprit: Some(index), retry_after, ..report },
                )
            }
            Ending::Busy => {
                (Outcome::Cancelled, BatchReport { culprit: Some(0), is_behind_stored: true, ..report })
            }
            Ending::Superseded => (Outcome::Skipped, report),
        })
    }
}
