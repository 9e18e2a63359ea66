//! Limits the time that live messages spend on retries that were overtaken before, and still fail.

use crate::Millis;

/// How much time such failures may take at first. That lasts through an outage of several minutes.
const BURST: u64 = 60_000;
/// After that they get one part in this many, because the retry is probably a bad message.
const SHARE: u64 = 100;
/// A failure this slow would delay every batch noticeably, so the next ones pass untried for three times as long.
const SLOW: Millis = Millis(1_000);

/// One handler's budget. Replace it with the default when such a retry succeeds.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecallBudget {
    /// When the time spent so far has been earned.
    earned_at: Millis,
    rests_until: Millis,
}

impl RecallBudget {
    /// Returns whether a job tries the overtaken retries of its keys first.
    #[must_use]
    pub fn allows(self, now: Millis) -> bool {
        self.rests_until <= now && self.earned_at <= now + Millis(BURST * SHARE)
    }

    pub fn failed(&mut self, now: Millis, took: Millis, retry_after: Option<Millis>) {
        self.earned_at = self.earned_at.max(now) + Millis(took.0.max(1) * SHARE);
        let rest = (took >= SLOW).then_some(Millis(3 * took.0)).max(retry_after);
        self.rests_until = self.rests_until.max(now + rest.unwrap_or_default());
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
                    budget.failed(now, Millis(took), None);
                    spent += took;
                }
            }
            assert!((95_000..=98_000).contains(&spent), "{spent} ms in an hour");
        }
    }
}
