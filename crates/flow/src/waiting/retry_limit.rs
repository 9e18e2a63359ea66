//! Limits how many retries are leased, so that those that keep failing leave room for untried messages.

use crate::Millis;
use crate::handler::circuit::Probes;
use crate::queue::BUSY_FOR;

/// While nothing succeeds, failing retries of dead letters are this far apart, after a burst of ten. With the untried messages
/// behind an open breaker, a dependency that is down then gets about a call a second.
const GAP: Millis = Millis(2_000);
const BURST: Millis = Millis(10 * GAP.0);
/// The longest wait after many have failed together.
const MAX_WAIT: Millis = Millis(60_000);

/// One consumer's limit on leased retries. A retry is any waiting message that has been tried before.
/// `healthy_jobs_pass_retries_that_time_out` needs its window, and `a_failing_service_gets_few_calls` its probes.
#[derive(Debug)]
pub(super) struct RetryLimit {
    slots: usize,
    max_messages: usize,
    /// How many retries may be leased at once. It grows with each success, and a failure resets it.
    window: usize,
    pub(super) leased: usize,
    is_failing: bool,
    /// Until when only half the slots get retries, unless one ends, because one was given back.
    busy_until: Millis,
    /// Set while the circuit breaker is open. Retries are then leased one at a time.
    probes: Option<Probes>,
    /// When the gaps of the dead letters that have failed since the last success end.
    gaps_end: Millis,
}

impl RetryLimit {
    pub(super) fn new(slots: usize, max_messages: usize) -> Self {
        Self {
            slots,
            max_messages,
            window: slots,
            leased: 0,
            is_failing: false,
            busy_until: Millis(0),
            probes: None,
            gaps_end: Millis(0),
        }
    }

    /// Returns from when retries may be leased, or `None` until one of the leased ones ends.
    pub(super) fn available_at(&self) -> Option<Millis> {
        let at = if self.leased < self.busy_window() { Millis(0) } else { self.busy_until };
        let at = at.max(Millis(self.gaps_end.0.saturating_sub(BURST.0)));
        (self.leased < self.window).then(|| self.probes.map_or(at, |probes| probes.next.max(at)))
    }

    /// Returns how many retries a scheduler runs while they fail.
    fn busy_window(&self) -> usize {
        (self.slots / 2).max(1)
    }

    /// Returns how many retries to lease now, up to `room`.
    pub(super) fn available(&self, now: Millis, room: usize) -> usize {
        let window = if now < self.busy_until { self.busy_window() } else { self.window };
        match self.available_at() {
            Some(at) if at <= now && self.probes.is_some() => room.min(1),
            Some(at) if at <= now => room.min(window - self.leased),
            _ => 0,
        }
    }

    pub(super) fn set_circuit(&mut self, now: Millis, is_open: bool) {
        self.probes = is_open.then(|| Probes::new(now));
    }

    pub(super) fn is_circuit_open(&self) -> bool {
        self.probes.is_some()
    }

    /// Records that a search has leased a retry.
    pub(super) fn found(&mut self, now: Millis) {
        if let Some(probes) = &mut self.probes {
            probes.started(now);
        }
    }

    /// Records a committed batch with this many retries.
    pub(super) fn succeeded(&mut self, retries: usize) {
        if retries > 0 {
            self.window = (self.window + retries).min(self.max_messages / 2);
            (self.is_failing, self.busy_until) = (false, Millis(0));
        }
    }

    /// Records that the handler applied a message, so an outage may have ended.
    pub(super) fn applied(&mut self, now: Millis) {
        self.end_pacing();
        if let Some(probes) = &mut self.probes {
            probes.restart(now);
        }
    }

    pub(super) fn end_pacing(&mut self) {
        self.gaps_end = Millis(0);
    }

    /// Records that a dead letter failed again in a way that an outage could explain.
    pub(super) fn dead_letter_failed(&mut self, now: Millis) {
        self.gaps_end = (self.gaps_end.max(now) + GAP).min(now + BURST + MAX_WAIT);
    }

    pub(super) fn failed(&mut self) {
        self.window = self.slots;
        (self.is_failing, self.busy_until) = (true, Millis(0));
    }

    /// Records that a retry was given back, and leaves it to other workers for a while. A pause or a missed permit also
    /// returns one, and the running ones may take hours.
    pub(super) fn returned(&mut self, now: Millis) {
        (self.window, self.busy_until) = (self.slots, now + BUSY_FOR);
        if let Some(probes) = &mut self.probes {
            probes.refund(now);
        }
    }

    /// Returns whether the last retry failed.
    pub(super) fn is_failing(&self) -> bool {
        self.is_failing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_retries_are_not_prefetched() {
        let mut limit = RetryLimit::new(8, 1_000);
        limit.succeeded(60);
        assert_eq!(limit.available(Millis(0), 64), 64);
        limit.failed();
        assert_eq!(limit.available(Millis(0), 64), 8);
        limit.leased = 8;
        assert_eq!(limit.available_at(), None);
    }

    #[test]
    fn a_returned_retry_is_left_to_other_workers() {
        let mut limit = RetryLimit::new(8, 1_000);
        limit.leased = 4;
        limit.returned(Millis(0));
        assert_eq!(limit.available(Millis(2_999), 64), 0);
        limit.succeeded(1);
        assert_eq!(limit.available(Millis(2_999), 64), 5);
    }

    #[test]
    fn long_retries_regain_every_slot_after_one_was_returned() {
        let mut limit = RetryLimit::new(8, 1_000);
        limit.returned(Millis(0));
        assert_eq!(limit.available(Millis(0), 64), 4);
        limit.leased = 4;
        assert_eq!(limit.available_at(), Some(Millis(3_000)));
        assert_eq!(limit.available(Millis(3_000), 64), 4);
    }

    #[test]
    fn a_probe_that_makes_no_call_is_soon_repeated() {
        let mut limit = RetryLimit::new(8, 1_000);
        limit.set_circuit(Millis(0), true);
        (0..10).for_each(|_| limit.found(Millis(1_000)));
        assert_eq!(limit.available_at(), Some(Millis(6_000)));
        limit.returned(Millis(1_000));
        assert_eq!(limit.available_at(), Some(Millis(1_100)));
        limit.found(Millis(1_100));
        assert_eq!(limit.available_at(), Some(Millis(6_100)));
    }

    #[test]
    fn an_outage_gets_fewer_retries_as_it_lasts_however_many_are_due() {
        let mut limit = RetryLimit::new(8, 1_000);
        limit.set_circuit(Millis(0), true);
        let mut calls = [0; 3];
        for now in 0..30_000 {
            let retries = limit.available(Millis(now), 200);
            if retries > 0 {
                limit.found(Millis(now));
            }
            calls[usize::try_from(now / 10_000).unwrap()] += retries;
        }
        assert_eq!(calls, [6, 2, 2]);
        // Steady successes bring the next one forward, and never put it off.
        (30_000..30_200).for_each(|now| limit.applied(Millis(now)));
        assert_eq!(limit.available_at(), Some(Millis(30_100)));
        limit.set_circuit(Millis(30_000), false);
        assert_eq!(limit.available(Millis(30_000), 200), 8);
    }
}
