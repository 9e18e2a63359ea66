//! One transaction of a batch: it locks its units, looks for retries that precede its messages, and calls the handler.

use handstamp_flow::waiting::{Rank, Route, RunMode, UnitLocks};
use handstamp_flow::{Millis, Order};

use super::database::{Cursor, Letter};
use super::handlers::Balances;
use super::order::BatchHistory;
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
    Rehearsed,
    /// The call of the message with this index failed.
    Failed(usize),
    /// The message with this index must wait for these retries, which the cursor found.
    Behind(usize, Cursor, Vec<MessageId>),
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
    mode: RunMode,
    is_waiting: bool,
    /// Whether its messages are retries that precede those of the batch.
    has_retries: bool,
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
        mode: RunMode,
        is_waiting: bool,
        rows: Vec<(MessageId, Option<Letter>)>,
    ) -> Self {
        let route = match env.scenario.order {
            _ if !is_waiting => Route::Live,
            Order::Key => Route::WaitingWithItsKey,
            _ => Route::Waiting,
        };
        let partitions = rows.iter().map(|(id, _)| Some(env.scenario.partition(*id)));
        let locks = partitions.fold(UnitLocks::default(), |locks, unit| locks.with(0, unit, route.access()));
        let ends = env.now + PATIENCE[usize::from(locks.is_exclusive)];
        Self { mode, is_waiting, rows, locks, ends, ..Self::statement(env.now) }
    }

    /// Returns a transaction without messages, which only takes time.
    pub(super) fn statement(now: u64) -> Self {
        Self {
            mode: RunMode::Retry,
            is_waiting: false,
            has_retries: false,
            rows: Vec::new(),
            locks: UnitLocks::default(),
            stage: Stage::Locking,
            began: now,
            ends: now + OVERHEAD,
        }
    }

    pub(super) fn of_retries(self) -> Self {
        Self { has_retries: true, ..self }
    }

    pub(super) fn first_rank(&self) -> Option<Rank> {
        let (id, row) = self.rows.first()?;
        Some(row.as_ref()?.rank(*id))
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
    pub(super) fn execute(
        &mut self,
        env: &mut Environment,
        worker: u32,
        history: &mut BatchHistory,
    ) -> Checked {
        let (budget, limit) = env.recalls[worker as usize];
        let recalls = self.mode.recalls(budget, Millis(env.now));
        if self.mode.waits_for_retries() {
            history.searched(env.now, limit, recalls)?;
        }
        self.stage = self.call(env, recalls, history);
        let calls = match &self.stage {
            Stage::Committing { calls, .. } => calls.len() as u64 * env.scenario.call_time,
            Stage::RollingBack(Ending::Rehearsed) => env.scenario.call_time,
            Stage::RollingBack(Ending::Failed(_)) => env.scenario.failure_time,
            _ => 0,
        };
        self.ends = env.now + OVERHEAD + calls;
        Ok(())
    }

    fn call(&self, env: &mut Environment, recalls: bool, history: &mut BatchHistory) -> Stage {
        let Environment { scenario, database, now, .. } = env;
        let (mut calls, mut blocked) = (Vec::new(), Vec::new());
        for (index, &(id, row)) in self.rows.iter().enumerate() {
            let current = database.letters.get(&id).map(Letter::tries);
            if self.is_waiting && (current.is_none() || current != row.as_ref().map(Letter::tries)) {
                if self.has_retries {
                    history.superseded(id);
                }
                return Stage::RollingBack(Ending::Superseded);
            }
            let cursor = Cursor::new(id, row.map_or(Rank::LIVE, |row| row.rank(id)).recalling(recalls));
            let mut preceding = database.preceding(scenario, cursor);
            preceding.retain(|earlier| !calls.contains(earlier));
            match scenario.order {
                _ if !self.is_waiting && database.is_processed(id) => {}
                _ if preceding.is_empty() || !self.mode.waits_for_retries() => calls.push(id),
                Order::Key if self.is_waiting => return Stage::RollingBack(Ending::Superseded),
                Order::Key => blocked.push(id),
                _ => return Stage::RollingBack(Ending::Behind(index, cursor, preceding)),
            }
        }
        for (index, &(id, _)) in self.rows.iter().enumerate().filter(|(_, (id, _))| calls.contains(id)) {
            if !database.handlers.call(scenario, *now, id) {
                if self.has_retries {
                    history.retry_failed(id);
                }
                return Stage::RollingBack(Ending::Failed(index));
            }
        }
        if self.mode == RunMode::Rehearse && !scenario.is_external && !calls.is_empty() {
            history.rehearsed(self.has_retries);
            return Stage::RollingBack(Ending::Rehearsed);
        }
        Stage::Committing { calls, blocked, loaded: database.handlers.load() }
    }

    /// Commits or rolls back.
    pub(super) fn end(&mut self, env: &mut Environment, history: &BatchHistory) -> Checked<Ending> {
        match std::mem::replace(&mut self.stage, Stage::Locking) {
            Stage::Locking => Ok(Ending::Busy),
            Stage::RollingBack(ending) => Ok(ending),
            Stage::Committing { calls, blocked, mut loaded } => {
                for &id in &calls {
                    let Rank { level, .. } = env.database.rank(id);
                    env.report.recovered += u64::from(env.database.letters.remove(&id).is_some());
                    env.database.handlers.save(&env.scenario, id, &mut loaded)?;
                    history.check_commit(env, id, level, self.has_retries)?;
                }
                env.database.letters.extend(blocked.iter().map(|id| (*id, Letter::default())));
                Ok(Ending::Committed { applied: calls.len(), blocked: blocked.len() })
            }
        }
    }
}
