//! Limits the notifications of new jobs that a process sends, and those that it acts on.
//!
//! Every notification makes every idle worker search. A job without one is found after the next, or by the regular poll.

use crate::Millis;

const GAP: Millis = Millis(50);
/// How far notifications may run ahead of that rate.
const BURST: Millis = Millis(200);

/// One consumer's budget.
#[derive(Debug, Default)]
pub struct Wakeups {
    /// When the notifications so far would have ended, at one per [`GAP`].
    busy_until: Millis,
}

impl Wakeups {
    /// The delays between the checks for a job's commit. After the last, the regular poll comes about as soon.
    pub const COMMIT_CHECKS: [Millis; 7] =
        [Millis(1), Millis(2), Millis(4), Millis(8), Millis(16), Millis(32), Millis(64)];

    /// Returns whether there may be another now, and counts it if so.
    pub fn admit(&mut self, now: Millis) -> bool {
        let is_admitted = self.busy_until <= now + BURST;
        if is_admitted {
            self.busy_until = self.busy_until.max(now) + GAP;
        }
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_notifications_are_dropped() {
        for (gap, admitted) in [(1, 204), (50, 200), (1_000, 10)] {
            let mut wakeups = Wakeups::default();
            assert_eq!((0..10_000).step_by(gap).filter(|now| wakeups.admit(Millis(*now))).count(), admitted);
        }
    }
}
