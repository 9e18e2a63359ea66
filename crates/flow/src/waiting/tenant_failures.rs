//! Slows a tenant whose messages all fail, as the circuit breaker and the park limit slow a whole consumer.

use super::trials::Trials;
use crate::Millis;
use crate::handler::circuit::{OPEN_AT, Probes, QUIET};
use crate::handler::slowdown::Slowdown;

/// A tenant's failures since its last success. Replace it with the default after a success.
#[derive(Debug, Default)]
pub(super) struct TenantFailures {
    /// The first rows that have failed. One bad message is no outage, however often it fails.
    rows: Vec<i64>,
    /// The gaps between its untried messages and between its retries, once enough rows have failed.
    outage: Option<(Trials, Probes)>,
    slowdown: Slowdown,
    forgotten_at: Millis,
}

impl TenantFailures {
    pub(super) fn failed(&mut self, now: Millis, id: i64, was_retry: bool) {
        self.forgotten_at = now + QUIET;
        if let Some((trials, _)) = &mut self.outage {
            trials.failed(was_retry);
        } else if !self.rows.contains(&id) {
            self.rows.push(id);
            self.outage = (self.rows.len() >= OPEN_AT).then(|| (Trials::new(now), Probes::new(now)));
        }
    }

    pub(super) fn parked(&mut self, now: Millis, limit: u32) {
        self.forgotten_at = now + QUIET;
        self.slowdown.parked(now, 1, None, limit);
    }

    pub(super) fn settled(&mut self) {
        self.outage.iter_mut().for_each(|(trials, _)| trials.refund());
    }

    /// Records that an untried message or a retry was leased.
    pub(super) fn started(&mut self, now: Millis, is_retry: bool) {
        match &mut self.outage {
            Some((_, probes)) if is_retry => probes.started(now),
            Some((trials, _)) => trials.started(now),
            None => {}
        }
    }

    pub(super) fn next_start(&self, is_retry: bool) -> Millis {
        let paced = self.outage.map(|(trials, probes)| if is_retry { probes.next } else { trials.next });
        paced.max(self.slowdown.next_try()).unwrap_or_default()
    }

    /// Returns how many messages a turn may lease.
    pub(super) fn room(&self, has_in_flight: bool) -> usize {
        match (self.slowdown.next_try(), self.outage) {
            (Some(_), _) => (!has_in_flight).into(),
            (None, Some(_)) => 1,
            (None, None) => usize::MAX,
        }
    }

    /// Returns whether this turn tries the newest untried message, because the oldest may all be bad.
    pub(super) fn tries_newest(&mut self) -> bool {
        self.outage.as_mut().is_some_and(|(trials, _)| {
            trials.wants_newest ^= true;
            !trials.wants_newest
        })
    }

    pub(super) fn is_slowed(&self) -> bool {
        self.outage.is_some() || self.slowdown.next_try().is_some()
    }

    pub(super) fn is_recent(&self, now: Millis) -> bool {
        now < self.forgotten_at
    }
}
