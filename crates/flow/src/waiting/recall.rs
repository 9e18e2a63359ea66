//! Decides whether a message recalls the overtaken retries of its key, which means that it tries them first.
//!
//! A recall applies a repaired retry before the messages that follow the repair. A budget limits the time that messages
//! spend on recalls that still fail.

use crate::Millis;

/// How much time such failures may take at first. That lasts through an outage of several minutes.
const BURST: u64 = 60_000;
/// After that they get one part in this many, because the retry is probably a bad message.
const SHARE: u64 = 100;
/// A failure this slow would delay every batch noticeably, so the next ones pass untried for three times as long.
const SLOW: Millis = Millis(1_000);

/// How a transaction treats the retries that precede its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunMode {
    /// It waits for them, and recalls overtaken ones while the budget allows.
    Apply,
    /// It waits only for those that have not been overtaken.
    Pass,
    /// It ignores them, calls the handler and rolls back. An external call cannot be undone, so that commits.
    Rehearse,
    /// It ignores them, because its messages are retries that [`CatchUp`](super::CatchUp) has put in order.
    Retry,
}

impl RunMode {
    /// Returns whether the transaction looks for retries that precede its messages.
    #[must_use]
    pub fn waits_for_retries(self) -> bool {
        matches!(self, Self::Apply | Self::Pass)
    }

    /// Returns whether that includes overtaken retries. See [`Rank::recalling`](super::Rank::recalling).
    #[must_use]
    pub fn recalls(self, budget: RecallBudget, now: Millis) -> bool {
        self == Self::Apply && budget.allows(now)
    }
}

/// What a transaction of retries cost, if it did not commit.
#[derive(Clone, Copy, Debug)]
pub struct RetryCost {
    pub took: Millis,
    /// The delay that the handler requested.
    pub retry_after: Option<Millis>,
}

/// One handler's budget in one process. A recall that succeeds restores it.
/// The simulation's `RecallLimit` checks its backoff, and `a_bad_message_costs_a_minute_and_then_one_percent` its share.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecallBudget {
    /// When the time spent so far has been earned.
    earned_at: Millis,
    backoff_until: Millis,
}

impl RecallBudget {
    fn allows(self, now: Millis) -> bool {
        self.backoff_until <= now && self.earned_at <= now + Millis(BURST * SHARE)
    }

    pub(super) fn failed(&mut self, now: Millis, RetryCost { took, retry_after }: RetryCost) {
        self.earned_at = self.earned_at.max(now) + Millis(took.0.max(1) * SHARE);
        let backoff = (took >= SLOW).then_some(Millis(3 * took.0)).max(retry_after);
        self.backoff_until = self.backoff_until.max(now + backoff.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_message_costs_a_minute_and_then_one_percent() {
        for took in [10, 2_000] {
            let (mut budget, mut spent) = (RecallBudget::default(), 0);
            for now in (0..3_600_000).step_by(10).map(Millis) {
                if budget.allows(now) {
                    budget.failed(now, RetryCost { took: Millis(took), retry_after: None });
                    spent += took;
                }
            }
            assert!((95_000..=98_000).contains(&spent), "{spent} ms in an hour");
        }
    }
}
