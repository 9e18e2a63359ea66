//! Runs a job as the runtime does: it locks the units, runs the retries that precede a message, and then the message.

use handstamp_flow::held::{CatchUp, CatchUpStep, RetryResult, Route, UnitLocks};
use handstamp_flow::{JobId, JobReport, Millis, Order, Outcome, Task};

use super::database::{Database, Letter};
use super::handlers::Balances;
use super::scenario::{MessageId, Scenario};
use crate::check::Checked;

/// How long a transaction waits for a shared lock, and for an exclusive one.
const PATIENCE: [u64; 2] = [500, 4_000];
/// How long a transaction takes without its calls.
const OVERHEAD: u64 = 3;

/// What jobs and workers act on.
pub(super) struct Environment {
    pub(super) scenario: Scenario,
    pub(super) database: Database,
    pub(super) now: u64,
    /// How many dead letters were applied.
    pub(super) recovered: u64,
}

/// A job that a scheduler has started.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) worker: u32,
    pub(super) id: JobId,
    pub(super) is_held: bool,
    pub(super) task: Task,
    pub(super) messages: Vec<MessageId>,
}

/// A running job, and its current transaction.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) request: Request,
    catch_up: Option<CatchUp>,
    step: CatchUpStep,
    locks: UnitLocks,
    /// `None` while it waits for its locks.
    result: Option<Ending>,
    pub(super) ends: u64,
}

#[derive(Debug)]
enum Ending {
    Commits {
        calls: Vec<MessageId>,
        blocked: Vec<MessageId>,
        loaded: Balances,
    },
    Parks,
    Fails(usize),
    /// The message with this index must wait, for these retries or for a lock.
    Behind(usize, Vec<MessageId>),
    /// A dead letter is closed, or is not the first of its key.
    Superseded,
}

impl Run {
    pub(super) fn new(env: &Environment, request: Request) -> Self {
        let mut run = Self {
            request,
            catch_up: None,
            step: CatchUpStep::Run,
            locks: UnitLocks::default(),
            result: None,
            ends: env.now + OVERHEAD,
        };
        match run.request.task {
            Task::Park => run.result = Some(Ending::Parks),
            Task::Apply => run.begin(env, CatchUpStep::Run),
        }
        run
    }

    /// Returns the messages of the current transaction, and whether they are held.
    fn batch(&self) -> (&[MessageId], bool) {
        match &self.step {
            CatchUpStep::Retry(retries) => (retries, true),
            _ => (&self.request.messages, self.request.is_held),
        }
    }

    fn begin(&mut self, env: &Environment, step: CatchUpStep) {
        self.step = step;
        let (batch, is_held) = self.batch();
        let route = match env.scenario.order {
            _ if !is_held => Route::Live,
            Order::Key => Route::HeldWithItsKey,
            _ => Route::Held,
        };
        let add = |locks: UnitLocks, id: &MessageId| {
            locks.with(0, Some(env.scenario.partition(*id)), route.access())
        };
        self.locks = batch.iter().fold(UnitLocks::default(), add);
        self.ends = env.now + PATIENCE[usize::from(self.locks.is_exclusive)];
    }

    /// Runs the transaction up to its commit, unless one that began earlier has or awaits a conflicting lock.
    pub(super) fn try_lock(&mut self, env: &mut Environment, earlier: &[Self]) {
        let conflicts = |other: &Self| {
            self.locks.slots & other.locks.slots != 0 && (self.locks.is_exclusive || other.locks.is_exclusive)
        };
        if self.result.is_some() || earlier.iter().any(conflicts) {
            return;
        }
        let result = self.execute(env);
        let calls = match &result {
            Ending::Commits { calls, .. } => calls.len() as u64 * env.scenario.call_time,
            Ending::Fails(_) => env.scenario.failure_time,
            _ => 0,
        };
        self.ends = env.now + OVERHEAD + calls;
        self.result = Some(result);
    }

    fn execute(&self, Environment { scenario, database, now, .. }: &mut Environment) -> Ending {
        let (batch, is_held) = self.batch();
        let mut calls = Vec::new();
        let mut blocked = Vec::new();
        for (index, &id) in batch.iter().enumerate() {
            let mut preceding = database.preceding(scenario, id);
            preceding.retain(|earlier| !calls.contains(earlier));
            match scenario.order {
                _ if is_held && !database.letters.contains_key(&id) => return Ending::Superseded,
                _ if !is_held && database.is_processed(id) => {}
                _ if preceding.is_empty() || self.step == CatchUpStep::Rehearse => calls.push(id),
                Order::Key if is_held => return Ending::Superseded,
                Order::Key => blocked.push(id),
                _ => return Ending::Behind(index, preceding),
            }
        }
        match batch.iter().position(|id| calls.contains(id) && !database.handlers.call(scenario, *now, *id)) {
            Some(index) => Ending::Fails(index),
            None => Ending::Commits { calls, blocked, loaded: database.handlers.load() },
        }
    }

    /// Ends the current transaction. Returns the job's result, or begins its next transaction.
    pub(super) fn end(&mut self, env: &mut Environment) -> Checked<Option<(Outcome, JobReport)>> {
        let result = self.result.take().unwrap_or(Ending::Behind(0, Vec::new()));
        match (&mut self.catch_up, &self.step, result) {
            (None, _, Ending::Behind(_, retries))
                if self.request.messages.len() == 1 && !retries.is_empty() =>
            {
                self.catch_up = Some(CatchUp::new(retries, env.scenario.batch));
            }
            (Some(catch_up), CatchUpStep::Rehearse, Ending::Commits { .. }) => catch_up.rehearsed(),
            (Some(catch_up), CatchUpStep::Retry(retries), result) => match result {
                Ending::Commits { .. } => {
                    self.request.conclude(env, result)?;
                    catch_up.retried(RetryResult::Finished(retries.len()));
                }
                Ending::Superseded => catch_up.retried(RetryResult::Finished(0)),
                _ if retries.len() > 1 => catch_up.retried(RetryResult::Failed),
                Ending::Fails(_) => {
                    env.database.park(env.now, retries[0]);
                    catch_up.retried(RetryResult::Failed);
                }
                _ => return self.request.conclude(env, result).map(Some),
            },
            (.., result) => return self.request.conclude(env, result).map(Some),
        }
        let step = self.next_step(&mut env.database);
        self.begin(env, step);
        Ok(None)
    }

    /// Returns the next step that calls the handler.
    fn next_step(&mut self, database: &mut Database) -> CatchUpStep {
        let Some(catch_up) = &mut self.catch_up else { return CatchUpStep::Run };
        let rank = database.rank(self.request.messages[0]);
        loop {
            match catch_up.step() {
                CatchUpStep::Overtake(id) => {
                    database
                        .letters
                        .entry(id)
                        .and_modify(|letter| letter.level = letter.level.max(rank.overtaken_level()));
                }
                // Another job has applied or overtaken it.
                CatchUpStep::Retry(retries) if !database.rank(retries[0]).precedes(rank) => {}
                step => return step,
            }
            catch_up.retried(RetryResult::Finished(1));
        }
    }
}

impl Request {
    /// Commits or rolls back, and returns what a scheduler is told.
    fn conclude(&self, env: &mut Environment, result: Ending) -> Checked<(Outcome, JobReport)> {
        let Environment { scenario, database, now, recovered } = env;
        let report = JobReport::default();
        Ok(match result {
            Ending::Commits { calls, blocked, mut loaded } => {
                for id in &calls {
                    let letter = database.letters.remove(id);
                    *recovered += u64::from(letter.is_some());
                    database.handlers.save(
                        scenario,
                        *id,
                        &mut loaded,
                        letter.is_some_and(|letter| letter.level > 0),
                    )?;
                }
                database.letters.extend(blocked.iter().map(|id| (*id, Letter::default())));
                let handlers = Millis(calls.len() as u64 * scenario.call_time);
                (
                    Outcome::Done,
                    JobReport { handlers, applied: calls.len(), blocked: blocked.len(), ..report },
                )
            }
            Ending::Parks => {
                database.park(*now, self.messages[0]);
                (Outcome::Done, JobReport { parked: 1, scheduled: 1, ..report })
            }
            Ending::Fails(index) => {
                // A dead letter gets one attempt.
                let outcome = if self.is_held { Outcome::Rejected } else { Outcome::Failed };
                (
                    outcome,
                    JobReport {
                        in_handler: true,
                        culprit: Some(index),
                        retry_after: scenario.retry_after,
                        ..report
                    },
                )
            }
            Ending::Behind(index, _) => {
                (Outcome::Cancelled, JobReport { culprit: Some(index), is_behind_stored: true, ..report })
            }
            Ending::Superseded => (Outcome::Skipped, report),
        })
    }
}
