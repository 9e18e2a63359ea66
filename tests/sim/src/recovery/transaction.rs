//! The transaction of a batch: it locks its units, looks for dead letters that hold its keys, and calls the handler.

use handstamp_flow::waiting::{Route, UnitLocks};
use handstamp_flow::{Build, Millis};

use super::database::Letter;
use super::handlers::Balances;
use super::runner::Environment;
use super::scenario::MessageId;
use crate::check::Checked;

/// How long a transaction waits for a shared lock, and for an exclusive one.
const PATIENCE: [u64; 2] = [500, 4_000];
/// How long a transaction takes without its calls.
const OVERHEAD: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Committed {
        applied: usize,
        blocked: usize,
    },
    /// The call of the message with this index failed.
    Failed(usize),
    /// The same message is rejected, unreadable or in doubt.
    Refused(usize),
    /// It gave up waiting for a lock.
    Busy,
    /// A dead letter is closed, has changed since it was read, or is not the first of its key.
    Superseded,
}

#[derive(Debug)]
enum Stage {
    Locking,
    Committing { calls: Vec<MessageId>, blocked: Vec<MessageId>, loaded: Balances },
    RollingBack(Ending),
}

#[derive(Debug)]
pub(super) struct Transaction {
    build: Build,
    is_waiting: bool,
    /// Its messages, each with its row as it was read if it is waiting.
    rows: Vec<(MessageId, Option<Letter>)>,
    locks: UnitLocks,
    stage: Stage,
    began: u64,
    pub(super) ends: u64,
}

impl Transaction {
    pub(super) fn new(
        env: &Environment,
        build: Build,
        is_waiting: bool,
        rows: Vec<(MessageId, Option<Letter>)>,
    ) -> Self {
        let route = match env.scenario.order {
            _ if !is_waiting => Route::Live,
            order if order.is_by_key(false) => Route::WaitingWithItsKey,
            _ => Route::Waiting,
        };
        let partitions = rows.iter().map(|(id, _)| Some(env.scenario.partition(*id)));
        let locks = partitions.fold(UnitLocks::default(), |locks, unit| locks.with(0, unit, route.access()));
        let ends = env.now + PATIENCE[usize::from(locks.is_exclusive)];
        Self { build, is_waiting, rows, locks, ends, ..Self::statement(env.now) }
    }

    /// Returns a transaction without messages, which only takes time.
    pub(super) fn statement(now: u64) -> Self {
        Self {
            build: Build(1),
            is_waiting: false,
            rows: Vec::new(),
            locks: UnitLocks::default(),
            stage: Stage::Locking,
            began: now,
            ends: now + OVERHEAD,
        }
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.locks.is_exclusive
    }

    pub(super) fn elapsed(&self, now: u64) -> Millis {
        Millis(now - self.began)
    }

    /// Returns whether it waits for locks that no earlier transaction has or awaits.
    pub(super) fn can_lock<'a>(&self, mut earlier: impl Iterator<Item = &'a Self>) -> bool {
        let conflicts = |other: &Self| {
            self.locks.slots & other.locks.slots != 0 && (self.locks.is_exclusive || other.locks.is_exclusive)
        };
        matches!(self.stage, Stage::Locking) && !earlier.any(conflicts)
    }

    /// Runs it up to its commit.
    pub(super) fn execute(&mut self, env: &Environment) {
        self.stage = self.call(env);
        let calls = match &self.stage {
            Stage::Committing { calls, .. } => calls.len() as u64 * env.scenario.call_time,
            Stage::RollingBack(Ending::Failed(_)) => env.scenario.failure_time,
            _ => 0,
        };
        self.ends = env.now + OVERHEAD + calls;
    }

    fn call(&self, env @ Environment { scenario, database, now, .. }: &Environment) -> Stage {
        let (mut calls, mut blocked) = (Vec::new(), Vec::new());
        for (index, &(id, row)) in self.rows.iter().enumerate() {
            let is_held = database.holding(scenario, id).any(|earlier| !calls.contains(&earlier));
            let current = database.letters.get(&id).map(|letter| letter.failures);
            if self.is_waiting && (is_held || current.is_none() || current != row.map(|row| row.failures)) {
                return Stage::RollingBack(Ending::Superseded);
            }
            if !self.is_waiting && database.is_processed(id) {
                continue;
            }
            if is_held {
                blocked.push(id);
            } else if env.refusal(id, self.build).is_some() {
                return Stage::RollingBack(Ending::Refused(index));
            } else if scenario.fails(*now, id) {
                return Stage::RollingBack(Ending::Failed(index));
            } else {
                calls.push(id);
            }
        }
        Stage::Committing { calls, blocked, loaded: database.handlers.load() }
    }

    /// Commits or rolls back.
    pub(super) fn end(&mut self, env: &mut Environment) -> Checked<Ending> {
        match std::mem::replace(&mut self.stage, Stage::Locking) {
            Stage::Locking => Ok(Ending::Busy),
            Stage::RollingBack(ending) => Ok(ending),
            Stage::Committing { calls, blocked, mut loaded } => {
                for &id in &calls {
                    env.report.recovered += u64::from(env.database.letters.remove(&id).is_some());
                    env.database.handlers.save(&env.scenario, id, &mut loaded)?;
                }
                env.report.held_back += blocked.len() as u64;
                env.database.letters.extend(blocked.iter().map(|id| (*id, Letter::default())));
                Ok(Ending::Committed { applied: calls.len(), blocked: blocked.len() })
            }
        }
    }
}
