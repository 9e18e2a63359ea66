//! Decides how many held messages to lease, so that those that keep failing leave room for untried ones.

use std::collections::BTreeSet;

use crate::Millis;

/// Failing retries rest for this many times their duration, which leaves other messages three quarters of the time.
const REST: u64 = 3;
/// A unit's lock is fair, and a live batch may take as long as this. A shorter failure rests only its own process.
const SLOW_FAILURE: Millis = Millis(250);
/// How much of one key's work a lease reads ahead. Leasing then costs a few percent of the time.
const READ_AHEAD: Millis = Millis(250);
/// A longer delay is left to the poll, whose interval is then small beside it.
const MAX_TIMED_DELAY: Millis = Millis(10_000);

/// Returns how long a unit's retries wait after one has kept its live messages out for `took`, and failed.
#[must_use]
pub fn unit_rest(took: Millis) -> Option<Millis> {
    (took >= SLOW_FAILURE).then_some(Millis(took.0.saturating_mul(REST)))
}

/// Returns the rest after any such failure, which one process keeps without a write.
pub(crate) fn local_rest(took: Millis) -> Millis {
    Millis(took.min(SLOW_FAILURE).0 * REST)
}

/// The pace of one consumer's leases. A retry is any held message that has been tried before.
#[derive(Debug)]
pub struct LeasePace {
    poll: Millis,
    slots: usize,
    max_messages: usize,
    /// How many retries may be leased at once. It grows with each success, and a failure resets it.
    window: usize,
    leased_retries: usize,
    leased_untried: usize,
    is_failing: bool,
    /// When to look for due retries.
    next_search: Millis,
    /// When the messages that this process deferred are due.
    deferred: BTreeSet<(Millis, i64)>,
    /// How many messages one slot runs in [`READ_AHEAD`].
    read_ahead: usize,
    /// How many more messages must succeed with a lease of their own.
    suspects: usize,
}

impl LeasePace {
    #[must_use]
    pub fn new(poll: Millis, slots: usize, max_messages: usize) -> Self {
        Self {
            poll,
            slots,
            max_messages,
            window: slots,
            leased_retries: 0,
            leased_untried: 0,
            is_failing: false,
            next_search: Millis(0),
            deferred: BTreeSet::new(),
            read_ahead: 0,
            suspects: 0,
        }
    }

    /// Returns when retries are next leased, or `None` until one of the leased ones ends.
    #[must_use]
    pub fn retries_at(&self) -> Option<Millis> {
        let due = self.deferred.first().map_or(self.next_search, |(at, _)| self.next_search.min(*at));
        (self.leased_retries < self.window).then_some(due)
    }

    /// Returns how many retries to lease now, up to `room`.
    #[must_use]
    pub fn retries(&self, now: Millis, room: usize) -> usize {
        if self.retries_at().is_none_or(|at| now < at) {
            return 0;
        }
        (self.window - self.leased_retries).min(room)
    }

    /// Records a search for retries that began at `now`.
    pub fn searched(&mut self, now: Millis, found_any: bool) {
        self.deferred = self.deferred.split_off(&(now, i64::MAX));
        self.next_search = if found_any { now } else { now + self.poll };
    }

    /// Records that a retry is due after `delay`.
    pub fn deferred(&mut self, now: Millis, id: i64, delay: Millis) {
        // The clock is rounded down.
        self.deferred.extend((delay <= MAX_TIMED_DELAY).then_some((now + delay + Millis(1), id)));
    }

    /// Returns the deferred messages that are due within a second from now.
    #[must_use]
    pub fn almost_due(&self, now: Millis) -> Vec<i64> {
        self.deferred.range((now, i64::MAX)..(now + Millis(1_000), i64::MAX)).map(|(_, id)| *id).collect()
    }

    /// Returns whether this process knows of a retry that is due, or soon will be.
    #[must_use]
    pub fn expects_retry(&self) -> bool {
        self.next_search == Millis(0) || !self.deferred.is_empty()
    }

    /// Searches at once, because retries may have become due.
    pub fn expect_more(&mut self) {
        self.next_search = Millis(0);
    }

    /// Returns how many successors to read behind each leased message, and how many in all.
    #[must_use]
    pub fn successors(&self) -> (usize, usize) {
        if self.suspects > 0 {
            return (0, 0);
        }
        let wanted = self.read_ahead.saturating_mul(self.slots).min(self.max_messages);
        (self.read_ahead, wanted.saturating_sub(self.leased_retries + self.leased_untried))
    }

    /// Records that redelivered messages were rescued. One may have crashed a worker, and only a lease counts crashes.
    pub fn suspect(&mut self, messages: usize) {
        self.suspects = (self.suspects + messages).min(self.max_messages);
    }

    pub fn leased(&mut self, is_retry: bool) {
        *self.count(is_retry) += 1;
    }

    pub fn released(&mut self, is_retry: bool) {
        *self.count(is_retry) -= 1;
    }

    fn count(&mut self, is_retry: bool) -> &mut usize {
        if is_retry { &mut self.leased_retries } else { &mut self.leased_untried }
    }

    /// Records a committed job of this many messages, some of which were `retries`.
    pub fn succeeded(&mut self, messages: usize, retries: usize, took: Millis) {
        self.suspects = self.suspects.saturating_sub(messages);
        let fitting = messages as u64 * READ_AHEAD.0 / took.0.max(1);
        self.read_ahead = usize::try_from(fitting).unwrap_or(usize::MAX).min(self.max_messages);

        if retries > 0 {
            self.window = (self.window + retries).min(self.max_messages / 2);
            self.is_failing = false;
        }
    }

    pub fn retry_failed(&mut self) {
        self.window = self.slots;
        self.is_failing = true;
    }

    /// Returns whether the last retry failed.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.is_failing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_retries_are_not_prefetched() {
        let mut pace = LeasePace::new(Millis(250), 8, 1_000);
        pace.succeeded(60, 60, Millis(10));
        assert_eq!(pace.retries(Millis(0), 64), 64);
        pace.retry_failed();
        assert_eq!(pace.retries(Millis(0), 64), 8);
        (0..8).for_each(|_| pace.leased(true));
        assert_eq!(pace.retries_at(), None);
    }

    #[test]
    fn rescued_suspects_are_not_read_ahead() {
        let mut pace = LeasePace::new(Millis(250), 1, 1_000);
        pace.suspect(2);
        pace.succeeded(1, 0, Millis(10));
        assert_eq!(pace.successors(), (0, 0));
        pace.succeeded(1, 0, Millis(10));
        assert_eq!(pace.successors(), (25, 25));
    }

    #[test]
    fn a_short_delay_does_not_wait_for_the_poll() {
        let mut pace = LeasePace::new(Millis(2_000), 1, 1_000);
        pace.deferred(Millis(0), 1, Millis(100));
        pace.searched(Millis(50), false);
        assert_eq!(pace.retries_at(), Some(Millis(101)));
        pace.searched(Millis(101), false);
        assert_eq!(pace.retries_at(), Some(Millis(2_101)));
    }
}
