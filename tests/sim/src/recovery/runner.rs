//! Runs a batch as the runtime does: it tries the batch's messages, and executes the steps of [`CatchUp`] if they are
//! behind.

use handstamp_flow::waiting::{
    CatchUp, CatchUpBatch, CatchUpStep, MessageResult, Rank, RecallBudget, RetryCost, RetryResult, RunMode,
    unit_backoff,
};
use handstamp_flow::{BatchId, BatchReport, Millis, Outcome, TransactionTask};

use super::database::{Cursor, Database, Letter};
use super::order::{BatchHistory, RecallLimit};
use super::scenario::{MessageId, Scenario};
use super::transaction::{Ending, Transaction};
use crate::check::Checked;
use crate::report::Report;

/// What batches and workers act on.
pub(super) struct Environment {
    pub(super) scenario: Scenario,
    pub(super) database: Database,
    pub(super) now: u64,
    /// Each worker's budget, and the limit that the checks expect of it.
    pub(super) recalls: Vec<(RecallBudget, RecallLimit)>,
    pub(super) report: Report,
}

/// A batch that a scheduler has started.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) worker: u32,
    pub(super) id: BatchId,
    pub(super) is_waiting: bool,
    pub(super) task: TransactionTask,
    pub(super) attempt: u32,
    pub(super) messages: Vec<MessageId>,
}

/// What a scheduler is told.
type BatchResult = (Outcome, BatchReport);

/// A running batch.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) request: Request,
    batch: CatchUpBatch,
    /// The rows of its waiting messages, as they were when it started.
    rows: Vec<(MessageId, Option<Letter>)>,
    /// Set once a message has been behind retries.
    catch_up: Option<(CatchUp, Cursor)>,
    step: CatchUpStep,
    /// Executes `step`.
    pub(super) transaction: Transaction,
    /// The last result of its own messages.
    result: BatchResult,
    history: BatchHistory,
}

impl Run {
    pub(super) fn new(env: &Environment, request: Request) -> Self {
        let row =
            |id: &MessageId| (*id, env.database.letters.get(id).copied().filter(|_| request.is_waiting));
        let rows: Vec<_> = request.messages.iter().map(row).collect();
        let batch = CatchUpBatch {
            rank: if request.is_waiting { env.database.rank(request.messages[0]) } else { Rank::LIVE },
            messages: rows.len(),
            // A dead letter's attempts include those before it was parked.
            attempt: request.attempt + u32::from(request.is_waiting),
            max_batch: env.scenario.batch_size,
            is_external: env.scenario.is_external,
            is_suspect: false,
        };
        let transaction = match request.task {
            TransactionTask::Park => Transaction::statement(env.now),
            TransactionTask::Apply => Transaction::new(env, RunMode::Apply, request.is_waiting, rows.clone()),
        };
        let (step, history) = (CatchUpStep::Run(RunMode::Apply), BatchHistory::new(batch));
        Self { request, batch, rows, catch_up: None, step, transaction, result: waiting(0), history }
    }

    /// Runs the transaction up to its commit, unless one that began earlier has or awaits a conflicting lock.
    pub(super) fn try_lock(&mut self, env: &mut Environment, earlier: &[Self]) -> Checked {
        if self.transaction.can_lock(earlier.iter().map(|other| &other.transaction)) {
            self.transaction.execute(env, self.request.worker, &mut self.history)?;
        }
        Ok(())
    }

    /// Ends the current step. Returns the batch's result, or begins its next step.
    pub(super) fn end(&mut self, env: &mut Environment) -> Checked<Option<BatchResult>> {
        if self.request.task == TransactionTask::Park {
            env.database.park(env.now, self.request.messages[0]);
            return Ok(Some((
                Outcome::Done,
                BatchReport { parked: 1, scheduled: 1, ..BatchReport::default() },
            )));
        }
        let (now, ending) = (Millis(env.now), self.transaction.end(env, &self.history)?);
        let Some((mut catch_up, mut cursor)) = self.catch_up.take() else {
            let Ending::Behind(index, mut cursor, retries) = ending else {
                return Ok(Some(self.batch_result(env, &ending)));
            };
            self.result = waiting(index);
            let page = cursor.page(retries, env.scenario.page);
            return self.begin(env, CatchUp::new(now, self.batch, page), cursor);
        };
        match self.step.clone() {
            CatchUpStep::Read(count) => {
                let retries = env.database.preceding(&env.scenario, cursor);
                catch_up.read(cursor.page(retries, count.max(env.scenario.page)));
            }
            CatchUpStep::Overtake(ids) => {
                env.report.retries_overtaken += env.database.overtake(&ids, self.batch.rank);
                self.history.overtook();
                catch_up.overtook(now);
            }
            CatchUpStep::Run(_) => catch_up.ran(self.message_result(env, ending, &mut cursor)),
            step => {
                let count = if let CatchUpStep::Retry(ids) = step { ids.len() } else { 1 };
                let Some(result) = self.retry_result(env, &catch_up, count, &ending) else {
                    return Ok(Some(waiting(0)));
                };
                env.report.witness_checks += u64::from(result == RetryResult::Rehearsed);
                catch_up.retried(now, result);
            }
        }
        self.begin(env, catch_up, cursor)
    }

    fn begin(
        &mut self,
        env: &mut Environment,
        catch_up: CatchUp,
        cursor: Cursor,
    ) -> Checked<Option<BatchResult>> {
        self.step = catch_up.step();
        let retries = |mode, ids: &[MessageId]| {
            let open = ids.iter().filter_map(|id| Some((*id, Some(*env.database.letters.get(id)?))));
            Transaction::new(env, mode, true, open.collect()).of_retries()
        };
        self.transaction = match &self.step {
            CatchUpStep::Read(_) | CatchUpStep::Overtake(_) => Transaction::statement(env.now),
            CatchUpStep::Retry(ids) => retries(RunMode::Retry, ids),
            CatchUpStep::RehearseRetry(id) => retries(RunMode::Rehearse, &[*id]),
            CatchUpStep::Run(mode) => {
                Transaction::new(env, *mode, self.request.is_waiting, self.rows.clone())
            }
            CatchUpStep::Restart => {
                env.report.witnesses_finished += 1;
                return Ok(Some(waiting(0)));
            }
            CatchUpStep::End => {
                if self.result.1.applied > 0 {
                    self.history.check_reported(env, &self.request.messages)?;
                }
                return Ok(Some(self.result));
            }
        };
        env.report.passes += u64::from(self.step == CatchUpStep::Run(RunMode::Pass));
        self.catch_up = Some((catch_up, cursor));
        Ok(None)
    }

    fn message_result(
        &mut self,
        env: &mut Environment,
        ending: Ending,
        cursor: &mut Cursor,
    ) -> MessageResult {
        if ending == Ending::Rehearsed {
            return MessageResult::Rehearsed;
        }
        self.result = self.batch_result(env, &ending);
        match ending {
            Ending::Behind(_, found, retries) => {
                *cursor = found;
                MessageResult::Behind(cursor.page(retries, env.scenario.page))
            }
            Ending::Committed { applied: 1, .. } if self.batch.messages == 1 => MessageResult::Applied,
            _ => MessageResult::Other,
        }
    }

    /// Records the end of a step with `count` retries. Returns `None` if that ends the batch.
    fn retry_result(
        &mut self,
        env: &mut Environment,
        catch_up: &CatchUp,
        count: usize,
        ending: &Ending,
    ) -> Option<RetryResult> {
        let Some(first) = self.transaction.first_rank() else { return Some(RetryResult::Finished(count)) };
        let cost = (!matches!(ending, Ending::Committed { .. })).then(|| RetryCost {
            took: self.transaction.elapsed(env.now),
            retry_after: env.scenario.retry_after.filter(|_| matches!(ending, Ending::Failed(_))),
        });
        let (budget, limit) = &mut env.recalls[self.request.worker as usize];
        catch_up.charge(budget, Millis(env.now), first, cost);
        if count == 1 && first.level > self.batch.rank.level {
            limit.recalled(env.now, cost);
            env.report.recalls += 1;
            env.report.recalls_applied += u64::from(cost.is_none());
        }
        if let Ending::Failed(_) = ending {
            if count == 1 {
                env.database.park(env.now, first.id);
            }
            self.back_off_unit(env, first.id);
        }
        match ending {
            Ending::Committed { .. } => Some(RetryResult::Finished(count)),
            Ending::Rehearsed => Some(RetryResult::Rehearsed),
            Ending::Superseded => Some(RetryResult::Finished(0)),
            Ending::Failed(_) => Some(RetryResult::Failed(first)),
            Ending::Busy | Ending::Behind(..) => (count > 1).then_some(RetryResult::Failed(first)),
        }
    }

    /// Postpones a unit's retries after one has kept its live messages out for long, and failed.
    fn back_off_unit(&self, env: &mut Environment, failed: MessageId) {
        if let Some(backoff) = unit_backoff(self.transaction.elapsed(env.now))
            && self.transaction.is_exclusive()
        {
            env.database.back_off_unit(&env.scenario, failed, env.now + backoff.0);
        }
    }

    fn batch_result(&self, env: &mut Environment, ending: &Ending) -> BatchResult {
        let report = BatchReport::default();
        match *ending {
            Ending::Committed { applied, blocked } => {
                let handlers = Millis(applied as u64 * env.scenario.call_time);
                (Outcome::Done, BatchReport { handlers, applied, blocked, ..report })
            }
            Ending::Failed(index) => {
                self.back_off_unit(env, self.request.messages[0]);
                let retry_after = env.scenario.retry_after;
                (
                    Outcome::Failed,
                    BatchReport { in_handler: true, culprit: Some(index), retry_after, ..report },
                )
            }
            Ending::Behind(index, ..) => waiting(index),
            Ending::Busy | Ending::Rehearsed => waiting(0),
            Ending::Superseded => (Outcome::Skipped, report),
        }
    }
}

/// Returns the result of a batch whose message with this index must wait.
fn waiting(index: usize) -> BatchResult {
    (
        Outcome::Cancelled,
        BatchReport { culprit: Some(index), is_behind_stored: true, ..BatchReport::default() },
    )
}
