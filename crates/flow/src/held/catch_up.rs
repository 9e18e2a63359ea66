//! Runs a message key's scheduled retries before its next message.
//!
//! A retry that fails may be a bad message, which later ones must overtake, or the sign of an outage, which may end just
//! before the next message runs. Only a success between two of its failures tells them apart. So the next message is
//! rehearsed: called, and rolled back.

/// The most retries in one transaction. It bounds their memory, and stays within PostgreSQL's subtransaction cache.
const MAX_BATCH: usize = 32;

/// A message's place among those with its message key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rank {
    /// Its row's id, which gives the original order.
    pub id: i64,
    /// 0 until it is overtaken, and then one more than the level of the message that overtook it.
    pub level: i32,
}

impl Rank {
    /// The rank of a message from a broker.
    pub const LIVE: Self = Self { id: i64::MAX, level: 0 };

    /// Returns whether this retry must run before `later`. Overtaken retries keep their order among themselves.
    #[must_use]
    pub fn precedes(self, later: Self) -> bool {
        self.id < later.id && self.level <= later.level
    }

    /// With `recalls`, a message that was never overtaken also follows the retries that were, in case their cause is gone.
    #[must_use]
    pub fn recalling(self, recalls: bool) -> Self {
        if recalls && self.level == 0 { Self { level: i32::MAX, ..self } } else { self }
    }

    /// Returns the level of the retries that this message overtakes.
    #[must_use]
    pub fn overtaken_level(self) -> i32 {
        self.level.saturating_add(1)
    }
}

/// What the runner does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatchUpStep {
    /// Run these retries in one transaction, and answer with [`CatchUp::retried`].
    Retry(Vec<i64>),
    /// Rehearse the message. If that succeeds, answer with [`CatchUp::rehearsed`]. Otherwise the message has failed.
    Rehearse,
    /// Record that the message overtakes this retry, and answer with [`RetryResult::Finished`].
    Overtake(i64),
    /// Run the message.
    Run,
}

/// The result of [`CatchUpStep::Retry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryResult {
    /// This many of the first retries no longer precede the message.
    Finished(usize),
    Failed,
    /// It needs no rehearsal, because a later retry has succeeded.
    KeepsFailing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    None,
    Failed,
    Rehearsed,
    KeepsFailing,
}

/// The retries that precede one message.
#[derive(Clone, Debug)]
pub struct CatchUp {
    retries: Vec<i64>,
    batch: usize,
    max_batch: usize,
    /// What is known about the first retry.
    evidence: Evidence,
}

impl CatchUp {
    /// `retries` are ids in ascending order.
    #[must_use]
    pub fn new(retries: Vec<i64>, max_batch: usize) -> Self {
        Self { retries, batch: 1, max_batch: max_batch.clamp(1, MAX_BATCH), evidence: Evidence::None }
    }

    #[must_use]
    pub fn step(&self) -> CatchUpStep {
        match (self.retries.first(), self.evidence) {
            (None, _) => CatchUpStep::Run,
            (_, Evidence::None | Evidence::Rehearsed) => {
                CatchUpStep::Retry(self.retries[..self.batch].to_vec())
            }
            (_, Evidence::Failed) => CatchUpStep::Rehearse,
            (Some(&first), Evidence::KeepsFailing) => CatchUpStep::Overtake(first),
        }
    }

    pub fn retried(&mut self, result: RetryResult) {
        match result {
            RetryResult::Finished(count) => {
                self.retries.drain(..count.min(self.retries.len()));
                self.batch = (2 * count).clamp(1, self.max_batch).min(self.retries.len());
                self.evidence = Evidence::None;
            }
            // A message may fail only as part of a batch.
            RetryResult::Failed if self.batch > 1 => (self.max_batch, self.batch) = (self.batch / 2, 1),
            RetryResult::Failed if self.evidence == Evidence::None => self.evidence = Evidence::Failed,
            RetryResult::Failed | RetryResult::KeepsFailing => self.evidence = Evidence::KeepsFailing,
        }
    }

    pub fn rehearsed(&mut self) {
        self.evidence = Evidence::Rehearsed;
    }

    /// Returns how many more retries to add before the next step, if there are more. No step then mistakes the last
    /// known retry for the last one.
    #[must_use]
    pub fn wanted(&self) -> usize {
        (2 * self.max_batch).saturating_sub(self.retries.len())
    }

    /// Adds retries that follow the known ones.
    pub fn extend(&mut self, retries: Vec<i64>) {
        self.retries.extend(retries);
    }

    /// Returns the retries that still precede the message.
    #[must_use]
    pub fn remaining(&self) -> &[i64] {
        &self.retries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a message behind ten retries, and returns what applied. The first `outage` transactions fail.
    fn run(outage: usize, bad: &[i64]) -> Vec<i64> {
        let (mut catch_up, mut applied) = (CatchUp::new((1..=10).collect(), 500), Vec::new());
        for transaction in 0..100 {
            let is_down = transaction < outage;
            match catch_up.step() {
                CatchUpStep::Retry(ids) if is_down || ids.iter().any(|id| bad.contains(id)) => {
                    catch_up.retried(RetryResult::Failed);
                }
                CatchUpStep::Retry(ids) => {
                    catch_up.retried(RetryResult::Finished(ids.len()));
                    applied.extend(ids);
                }
                CatchUpStep::Rehearse if is_down => {
                    catch_up = CatchUp::new(catch_up.remaining().to_vec(), 500);
                }
                CatchUpStep::Rehearse => catch_up.rehearsed(),
                CatchUpStep::Overtake(_) => catch_up.retried(RetryResult::Finished(1)),
                CatchUpStep::Run => return applied,
            }
        }
        panic!("the message never ran");
    }

    #[test]
    fn only_bad_messages_are_overtaken_whenever_an_outage_ends() {
        for outage in 0..8 {
            for bad in [&[][..], &[1], &[3, 4], &[10]] {
                let good: Vec<_> = (1..=10).filter(|id| !bad.contains(id)).collect();
                assert_eq!(run(outage, bad), good, "outage of {outage}");
            }
        }
    }

    #[test]
    fn overtaken_retries_precede_only_each_other() {
        let [first, second] = [1, 2].map(|id| Rank { id, level: Rank::LIVE.overtaken_level() });
        assert!(first.precedes(second) && !second.precedes(first) && !first.precedes(Rank::LIVE));
        assert!(!Rank { level: second.overtaken_level(), ..first }.precedes(second));
    }
}
