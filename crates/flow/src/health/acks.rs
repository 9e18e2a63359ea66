//! Detects a broker that keeps refusing acknowledgements.

use super::Streak;
use crate::Millis;

/// Watches the acknowledgements of one queue.
#[derive(Debug, Default)]
pub struct AckHealth(Option<Streak>);

impl AckHealth {
    pub fn succeeded(&mut self) {
        self.0 = None;
    }

    pub fn failed(&mut self, now: Millis) {
        self.0 = Some(Streak::extended(self.0.filter(|streak| streak.is_recent(now)), now));
    }

    /// The failures must recur, because after a short fault the broker may redeliver to another worker.
    #[must_use]
    pub fn is_failing(&self, now: Millis, patience: Millis) -> bool {
        self.0.is_some_and(|streak @ Streak { first, last }| {
            streak.is_recent(now) && first + patience <= now && first + Millis(patience.0 / 2) <= last
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recurring_failures_are_a_problem() {
        let mut acks = AckHealth::default();
        acks.failed(Millis(0));
        acks.failed(Millis(2));
        assert!(!acks.is_failing(Millis(50), Millis(45)));
        acks.failed(Millis(60));
        assert!(acks.is_failing(Millis(60), Millis(45)));
        acks.succeeded();
        assert!(!acks.is_failing(Millis(61), Millis(45)));
    }
}
