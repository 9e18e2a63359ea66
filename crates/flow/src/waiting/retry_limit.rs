//! Limits how many retries are leased, so that those that keep failing leave room for untried messages.

use crate::Millis;
use crate::handler::circuit::Probes;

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
    /// Set while the circuit breaker is open. Retries are then leased one at a time.
    probes: Option<Probes>,
}

impl RetryLimit {
    pub(super) fn new(slots: usize, max_messages: usize) -> Self {
        Self { slots, max_messages, window: slots, leased: 0, is_failing: false, probes: None }
    }

    /// Returns from when retries may be leased, or `None` until one of the leased ones ends.
    pub(super) fn available_at(&self) -> Option<Millis> {
        (self.leased < self.window).then(|| self.probes.map_or(Millis(0), |probes| probes.next))
    }

    /// Returns how many retries to lease now, up to `room`.
    pub(super) fn available(&self, now: Millis, room: usize) -> usize {
        match self.available_at() {
            Some(at) if at <= now && self.probes.is_some() => room.min(1),
            Some(at) if at <= now => room.min(self.window - self.leased),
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
            self.window = (self.window.max(self.slots) + retries).min(self.max_messages / 2);
            self.is_failing = false;
        }
    }

    /// Records that the handler applied a message, so an outage may have ended.
    pub(super) fn applied(&mut self, now: Millis) {
        if let Some(probes) = &mut self.probes {
            probes.restart(now);
        }
    }

    pub(super) fn failed(&mut self) {
        self.window = self.slots;
        self.is_failing = true;
    }

    /// Records that a retry was given back. Until another ends, only as many are leased as a scheduler runs while they fail,
    /// which leaves that one to other workers.
    pub(super) fn returned(&mut self) {
        self.window = (self.slots / 2).max(1);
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
        limit.returned();
        assert_eq!(limit.available_at(), None);
        limit.succeeded(1);
        assert_eq!(limit.available(Millis(0), 64), 5);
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
