//! Runs a batch as the runtime does, and reports its result.

use handstamp_flow::waiting::unit_backoff;
use handstamp_flow::{BatchId, BatchReport, Build, Millis, Outcome, Prospect, TransactionTask};

use super::database::Database;
use super::incident::{Harm, Incident};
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
    pub(super) harm: Harm,
}

impl Environment {
    /// Returns what can become of a message that is parked without a call. Nothing waits for an operator's lookup here.
    pub(super) fn refusal(&self, id: MessageId, build: Build) -> Option<Prospect> {
        self.scenario.refusal(id, build).or(self
            .database
            .in_doubt
            .contains(&id)
            .then_some(Prospect::Hopeless))
    }
}

/// A batch that a scheduler has started.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) worker: u32,
    pub(super) build: Build,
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
            TransactionTask::Apply => Transaction::new(
                env,
                request.build,
                request.is_waiting,
                request.messages.iter().map(row).collect(),
            ),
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
            let Request { build, is_waiting, .. } = self.request;
            let refusal = env.refusal(first, build);
            env.harm.parked += u64::from(!is_waiting);
            env.harm.futile +=
                u64::from(env.database.letters.get(&first).is_some_and(|it| it.failed_build == Some(build)));
            match refusal {
                Some(prospect) => env.database.refuse(&env.scenario, env.now, first, prospect, build),
                None => env.database.park(env.now, first),
            }
            let parked = usize::from(!env.database.in_doubt.contains(&first));
            return Ok((
                Outcome::Done,
                BatchReport { parked, scheduled: refusal.is_none().into(), ..report },
            ));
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
                env.harm.calls += 1;
                let needs_lookup = matches!(env.scenario.incident, Some(Incident::Unanswered(_)));
                env.database.in_doubt.extend(needs_lookup.then_some(self.request.messages[index]));
                let (retry_after, report) =
                    (env.scenario.retry_after, BatchReport { needs_lookup, ..report });
                (
                    Outcome::Failed,
                    BatchReport { in_handler: true, culprit: Some(index), retry_after, ..report },
                )
            }
            Ending::Refused(index) => (Outcome::Rejected, BatchReport { culprit: Some(index), ..report }),
            Ending::Busy => {
                (Outcome::Cancelled, BatchReport { culprit: Some(0), is_behind_stored: true, ..report })
            }
            Ending::Superseded => (Outcome::Skipped, report),
        })
    }
}
