//! Parks messages that a broker would otherwise drop at its delivery limit. They are retried from the database.
//!
//! Each hold that runs out costs a delivery, and the message may go to another worker each time. No worker can count
//! those deliveries, so a paused handler does not return a message that has been returned before.

use super::scheduler::QueueScheduler;
use super::{ParkReason, Ticket};
use crate::Millis;

/// How long before the end of a hold receiving stops. It exceeds the driver's long poll.
const RECEIVE_MARGIN: Millis = Millis(30_000);

impl QueueScheduler {
    /// Returns when to stop retrying a message received at this time, so that it is parked before its hold ends.
    pub(super) fn retry_deadline(&self, received: Millis) -> Option<Millis> {
        self.limits.max_hold.map(|Millis(max)| received + Millis(max / 10 * 7))
    }

    pub(super) fn rescue_deadline(&self) -> Option<Millis> {
        self.limits.deliveries.filter(|_| self.breaker.is_open())?;
        self.retry_deadline(self.backlog.entries.first_key_value()?.1.received)
    }

    pub(super) fn check_rescue(&mut self) {
        if self.now >= self.rescue_until && self.rescue_deadline().is_some_and(|at| at <= self.now) {
            self.begin_rescue();
        }
    }

    /// Covers a handler that makes no progress although its breaker is closed.
    pub(super) fn hold_ran_out(&mut self) {
        if self.half_a_hold_since(self.last_progress) {
            self.begin_rescue();
        }
    }

    /// Always false unless holds run out and the broker counts them.
    pub(super) fn half_a_hold_since(&self, time: Millis) -> bool {
        self.limits
            .deliveries
            .and(self.limits.max_hold)
            .is_some_and(|Millis(max)| time + Millis(max / 2) < self.now)
    }

    /// Returns whether a message received now would be returned almost at once. Workers whose holds end together would
    /// pass it along, and use up all its deliveries.
    pub(super) fn is_about_to_return(&self) -> bool {
        let margin = RECEIVE_MARGIN.min(Millis(self.limits.max_hold.unwrap_or_default().0 / 4));
        self.limits.deliveries.is_some()
            && self.now >= self.rescue_until
            && self.hold_deadline().is_some_and(|at| at <= self.now + margin)
    }

    /// A rescue lasts long enough to reach the messages that the broker's client has prefetched.
    fn begin_rescue(&mut self) {
        if self.probe.is_some() || !self.backlog.entries.values().any(|entry| entry.arrival.redelivered) {
            return;
        }
        self.rescue_until = self.now + Millis(self.limits.max_hold.unwrap_or_default().0 / 2);
        for ticket in self.paused.drain(..) {
            self.backlog.schedule(ticket, self.now);
        }
        self.backlog.wake_redelivered();
    }

    pub(super) fn cancel_rescue(&mut self) {
        (self.last_progress, self.rescue_until) = (self.now, Millis(0));
    }

    pub(super) fn is_endangered(&self, ticket: Ticket) -> bool {
        self.now < self.rescue_until
            && self.backlog.entries.get(&ticket).is_some_and(|entry| entry.arrival.redelivered)
    }

    pub(super) fn park_if_endangered(&mut self, ticket: Ticket) {
        if self.is_endangered(ticket)
            && let Some(entry) = self.backlog.entries.get_mut(&ticket).filter(|entry| !entry.retry.park)
        {
            (entry.retry.park, entry.park_reason) = (true, ParkReason::DeliveryLimit);
        }
    }
}
