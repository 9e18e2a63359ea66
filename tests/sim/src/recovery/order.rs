//! Checks that a message is applied ahead of an earlier one with its key only when the documented rules allow it.
//!
//! It judges by the calls that a batch has made, and knows nothing of the state of `CatchUp`.

use std::collections::BTreeSet;

use handstamp_flow::Order;
use handstamp_flow::waiting::{CatchUpBatch, RetryCost};

use super::runner::Environment;
use super::scenario::MessageId;
use crate::check::{Checked, ensure};
use crate::report::Invariant;

/// When one worker's messages may pass overtaken retries untried.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecallLimit {
    /// Until then they must.
    backoff_until: u64,
    /// The time that failed recalls have taken. After a minute they may.
    spent: u64,
}

impl RecallLimit {
    /// `cost` is `None` if the recall succeeded.
    pub(super) fn recalled(&mut self, now: u64, cost: Option<RetryCost>) {
        let Some(RetryCost { took, retry_after }) = cost else { return *self = Self::default() };
        let backoff = if took.0 >= 1_000 { 3 * took.0 } else { 0 };
        self.backoff_until = self.backoff_until.max(now + backoff.max(retry_after.unwrap_or_default().0));
        self.spent += took.0;
    }
}

/// What a batch's calls have shown about a rehearsed message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Proof {
    None,
    Rehearsed,
    /// A retry has failed after the rehearsal, so the two do not share a cause.
    Complete,
}

/// The calls of one batch.
#[derive(Debug)]
pub(super) struct BatchHistory {
    batch: CatchUpBatch,
    /// Whether the worker was beyond its [`RecallLimit`] when the batch looked for retries.
    may_skip_recall: bool,
    /// The retries that have failed, or that another worker changed first.
    tried: BTreeSet<MessageId>,
    /// For the batch's own message.
    message: Proof,
    /// For any retry behind the last one that the batch has overtaken.
    retries: Proof,
}

impl BatchHistory {
    pub(super) fn new(batch: CatchUpBatch) -> Self {
        Self {
            batch,
            may_skip_recall: false,
            tried: BTreeSet::new(),
            message: Proof::None,
            retries: Proof::None,
        }
    }

    /// Records a search for earlier retries, which includes overtaken ones if it `recalls`.
    pub(super) fn searched(&mut self, now: u64, limit: RecallLimit, recalls: bool) -> Checked {
        let backs_off = now < limit.backoff_until;
        // A batch that has tried a retry has seen the overtaken ones, whatever that try has cost.
        self.may_skip_recall |= self.tried.is_empty() && (backs_off || limit.spent >= 60_000);
        ensure(!(backs_off && recalls), Invariant::Bounded, || format!("a recall at {now} ignores {limit:?}"))
    }

    pub(super) fn rehearsed(&mut self, is_retry: bool) {
        let proof = if is_retry { &mut self.retries } else { &mut self.message };
        *proof = Proof::Rehearsed.max(*proof);
    }

    pub(super) fn retry_failed(&mut self, id: MessageId) {
        self.tried.insert(id);
        for proof in [&mut self.message, &mut self.retries] {
            if *proof == Proof::Rehearsed {
                *proof = Proof::Complete;
            }
        }
    }

    /// Records that a retry was not called, because another batch had just called it.
    pub(super) fn superseded(&mut self, id: MessageId) {
        if self.batch.is_external {
            self.tried.insert(id);
        }
    }

    pub(super) fn overtook(&mut self) {
        self.retries = Proof::None;
    }

    /// Checks a message that has just been applied at this level. `is_retry` says that it preceded the batch's own.
    pub(super) fn check_commit(
        &self,
        env: &Environment,
        id: MessageId,
        level: i32,
        is_retry: bool,
    ) -> Checked {
        let Environment { scenario, database, .. } = env;
        let earlier: Vec<_> = database.handlers.earlier(scenario, id).map(|id| database.rank(id)).collect();
        let require = |holds, rule: &str| {
            ensure(holds, Invariant::NoneStale, || format!("message {id} went ahead of {earlier:?}: {rule}"))
        };
        require(earlier.is_empty() || scenario.order == Order::Partition, "its key is blocked")?;
        if self.batch.is_external {
            let waiting = earlier.iter().filter(|rank| rank.level == 0).count();
            let needed = waiting.min(if is_retry { 1 } else { 2 });
            require(self.tried.len() >= needed, "the oldest retries were not tried")?;
        } else {
            self.check_reported(env, &[id])?;
            let keep_failing = earlier.iter().all(|rank| database.handlers.excused.contains(&rank.id));
            require(keep_failing, "one of them failed only while it would have failed too")?;
        }
        // A message that was overtaken itself recalls nothing.
        let level = if is_retry { self.batch.rank.level } else { level };
        if self.may_skip_recall
            || !earlier.iter().any(|rank| rank.level > 0 && (level == 0 || rank.level <= level))
        {
            return Ok(());
        }
        require(!self.tried.is_empty(), "no overtaken retry was recalled")?;
        let has_failed = is_retry || self.batch.attempt > 1;
        let proof = if is_retry { self.retries } else { self.message };
        require(
            !has_failed || self.batch.is_external || proof == Proof::Complete,
            "it may have shared their cause",
        )
    }

    /// Checks that every message that these went ahead of is recorded as overtaken.
    pub(super) fn check_reported(&self, env: &Environment, applied: &[MessageId]) -> Checked {
        let Environment { scenario, database, .. } = env;
        let applied = applied.iter().filter(|id| !database.handlers.unapplied.contains(id));
        let mut earlier = applied.flat_map(|id| database.handlers.earlier(scenario, *id));
        let unreported = earlier.find(|id| database.rank(*id).level == 0);
        ensure(unreported.is_none(), Invariant::NoneStale, || {
            format!("{:?} overtook {unreported:?} without a record", self.batch)
        })
    }
}
