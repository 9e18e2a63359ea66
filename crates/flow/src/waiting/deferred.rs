//! Wakes a worker for the retries that it has scheduled itself, so that a short delay does not last until the next poll.

use std::collections::BTreeSet;

use crate::Millis;

/// A longer delay is left to the poll, whose interval is then small beside it.
const MAX_TIMED_DELAY: Millis = Millis(10_000);

/// The due times and row ids of the messages that this process has deferred.
#[derive(Debug, Default)]
pub(super) struct DeferredRetries(BTreeSet<(Millis, i64)>);

impl DeferredRetries {
    /// Records that a retry is due after `delay`.
    pub(super) fn insert(&mut self, now: Millis, id: i64, delay: Millis) {
        // The clock is rounded down.
        self.0.extend((delay <= MAX_TIMED_DELAY).then_some((now + delay + Millis(1), id)));
    }

    /// Returns the deferred messages that are due within a second from now.
    pub(super) fn almost_due(&self, now: Millis) -> Vec<i64> {
        self.0.range((now, i64::MAX)..(now + Millis(1_000), i64::MAX)).map(|(_, id)| *id).collect()
    }

    /// Returns when the next of the deferred messages is due.
    pub(super) fn next_due(&self) -> Option<Millis> {
        self.0.first().map(|(at, _)| *at)
    }

    /// Removes the deferred messages that are due, and returns whether there were any.
    pub(super) fn take_due(&mut self, now: Millis) -> bool {
        let later = self.0.split_off(&(now, i64::MAX));
        !std::mem::replace(&mut self.0, later).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_delay_does_not_wait_for_the_poll() {
        let mut deferred = DeferredRetries::default();
        deferred.insert(Millis(0), 1, Millis(100));
        assert!(!deferred.take_due(Millis(50)));
        assert_eq!(deferred.next_due(), Some(Millis(101)));
        assert!(deferred.take_due(Millis(101)));
        assert_eq!(deferred.next_due(), None);
    }
}
