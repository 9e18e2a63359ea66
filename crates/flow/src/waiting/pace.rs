//! Decides how many held messages to lease, so that those that keep failing leave room for untried ones.

use std::collections::BTreeSet;

use crate::Millis;
use crate::handler::circuit::Probes;

/// Failing retries rest for this many times their duration, which leaves other messages three quarters of the time.
const BACKOFF: u64 = 3;
/// A unit's lock is fair, and a live batch may take as long as this. A shorter failure rests only its own process.
const SLOW_FAILURE: Millis = Millis(250);
/// How much of one key's work a lease reads ahead. Leasing then costs a few percent of the time.
const READ_AHEAD: Millis = Millis(250);
/// A longer delay is left to the poll, whose interval is then small beside it.
const MAX_TIMED_DELAY: Millis = Millis(10_000);

/// Returns how long a unit's retries wait after one has kept its live messages out for `took`, and failed.
#[must_use]
pub fn unit_backoff(took: Millis) -> Option<Millis> {
    (took >= SLOW_FAILURE).then_some(Millis(took.0.saturating_mul(BACKOFF)))
}

/// Returns the rest after any such failure, which one process keeps without a write.
pub(crate) fn local_backoff(took: Millis) -> Millis {
    Millis(took.min(SLOW_FAILURE).0 * BACKOFF)
}

/// The pace of one consumer's leases. A retry is any held message that has been tried before.
#[derive(Debug)]
pub struct LeasePace {
    slots: usize,
    max_messages: usize,
    /// How many retries may be leased at once. It grows with each success, and a failure resets it.
    window: usize,
    leased_retries: usize,
    leased_untried: usize,
    is_failing: bool,
    /// Set while the circuit breaker is open. Retries are then leased one at a time.
    probes: Option<Probes>,
    /// When the messages that this process deferred are due.
    deferred: BTreeSet<(Millis, i64)>,
    /// How many messages one slot runs in [`READ_AHEAD`].
    read_ahead: usize,
    /// How many more messages must succeed with a lease of their own.
    suspects: usize,
    /// Whether the next turns under a rate limit belong to retries.
    is_turn_of_retries: bool,
}

impl LeasePace {
    #[must_use]
    pub fn new(slots: usize, max_messages: usize) -> Self {
        Self {
            slots,
            max_messages,
            window: slots,
            leased_retries: 0,
            leased_untried: 0,
            is_failing: false,
            probes: None,
            deferred: BTreeSet::new(),
            read_ahead: 0,
            suspects: 0,
            is_turn_of_retries: true,
        }
    }

    /// Returns from when retries may be leased, or `None` until one of the leased ones ends.
    #[must_use]
    pub fn retries_at(&self) -> Option<Millis> {
        (self.leased_retries < self.window).then(|| self.probes.map_or(Millis(0), |probes| probes.next))
    }

    /// Returns how many retries to lease now, up to `room`.
    #[must_use]
    pub fn retries(&self, now: Millis, room: usize) -> usize {
        match self.retries_at() {
            Some(at) if at <= now && self.probes.is_some() => room.min(1),
            Some(at) if at <= now => room.min(self.window - self.leased_retries),
            _ => 0,
        }
    }

    /// Gives the next turns under a rate limit to either untried messages or retries. Returns how many of each to lease.
    pub fn share(&mut self, untried: usize, retries: usize) -> (usize, usize) {
        self.is_turn_of_retries &= retries > 0;
        if self.is_turn_of_retries { (0, retries) } else { (untried, 0) }
    }

    /// Passes the turn to the other side, once this one has leased a message or has no keys left to look at.
    pub fn searched(&mut self, has_leased: bool, has_untried: bool, has_retries: bool) {
        let has_keys = if self.is_turn_of_retries { has_retries } else { has_untried };
        self.is_turn_of_retries ^= has_leased || !has_keys;
    }

    pub fn set_circuit(&mut self, now: Millis, is_open: bool) {
        self.probes = is_open.then(|| Probes::new(now));
    }

    #[must_use]
    pub fn is_circuit_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Records that a search has leased a retry.
    pub fn retry_found(&mut self, now: Millis) {
        if let Some(probes) = &mut self.probes {
            probes.started(now);
        }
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

    /// Returns when the next of the deferred messages is due.
    #[must_use]
    pub fn next_deferred(&self) -> Option<Millis> {
        self.deferred.first().map(|(at, _)| *at)
    }

    /// Forgets the deferred messages that are due, and returns whether there were any.
    pub fn take_deferred(&mut self, now: Millis) -> bool {
        let later = self.deferred.split_off(&(now, i64::MAX));
        !std::mem::replace(&mut self.deferred, later).is_empty()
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

    /// Records that the handler applied a message, so an outage may have ended.
    pub fn applied(&mut self, now: Millis) {
        if let Some(probes) = &mut self.probes {
            probes.restart(now);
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
    fn untried_messages_and_retries_alternate_under_a_rate_limit() {
        let mut pace = LeasePace::new(4, 100);
        let mut search = |(retries, has_leased, has_keys)| {
            let share = pace.share(1, retries);
            pace.searched(has_leased, has_keys, has_keys);
            share
        };
        assert_eq!(
            [1, 1, 1, 0, 0].map(|retries| search((retries, true, true))),
            [(0, 1), (1, 0), (0, 1), (1, 0), (1, 0)]
        );
        // A key whose messages are gone costs its side no turn.
        let searches =
            [(1, true, true), (1, false, true), (1, false, false), (1, false, true), (1, true, true)];
        assert_eq!(searches.map(search), [(0, 1), (1, 0), (1, 0), (0, 1), (0, 1)]);
    }

    #[test]
    fn failing_retries_are_not_prefetched() {
        let mut pace = LeasePace::new(8, 1_000);
        pace.succeeded(60, 60, Millis(10));
        assert_eq!(pace.retries(Millis(0), 64), 64);
        pace.retry_failed();
        assert_eq!(pace.retries(Millis(0), 64), 8);
        (0..8).for_each(|_| pace.leased(true));
        assert_eq!(pace.retries_at(), None);
    }

    #[test]
    fn rescued_suspects_are_not_read_ahead() {
        let mut pace = LeasePace::new(1, 1_000);
        pace.suspect(2);
        pace.succeeded(1, 0, Millis(10));
        assert_eq!(pace.successors(), (0, 0));
        pace.succeeded(1, 0, Millis(10));
        assert_eq!(pace.successors(), (25, 25));
    }

    #[test]
    fn a_short_delay_does_not_wait_for_the_poll() {
        let mut pace = LeasePace::new(1, 1_000);
        pace.deferred(Millis(0), 1, Millis(100));
        assert!(!pace.take_deferred(Millis(50)));
        assert_eq!(pace.next_deferred(), Some(Millis(101)));
        assert!(pace.take_deferred(Millis(101)));
        assert_eq!(pace.next_deferred(), None);
    }

    #[test]
    fn an_outage_gets_fewer_retries_as_it_lasts_however_many_are_due() {
        let mut pace = LeasePace::new(8, 1_000);
        pace.set_circuit(Millis(0), true);
        let mut calls = [0; 3];
        for now in 0..30_000 {
            let retries = pace.retries(Millis(now), 200);
            if retries > 0 {
                pace.retry_found(Millis(now));
            }
            calls[usize::try_from(now / 10_000).unwrap()] += retries;
        }
        assert_eq!(calls, [6, 2, 2]);
        // Steady successes bring the next one forward, and never put it off.
        (30_000..30_200).for_each(|now| pace.applied(Millis(now)));
        assert_eq!(pace.retries_at(), Some(Millis(30_100)));
        pace.set_circuit(Millis(30_000), false);
        assert_eq!(pace.retries(Millis(30_000), 200), 8);
    }
}
