//! Parks messages that a broker would otherwise drop at its delivery limit, and replays them once the handler works.
//!
//! Each hold that runs out costs a delivery, and the message may go to another worker each time. No worker can count
//! those deliveries, so a paused handler does not return a message that has been returned before.

use super::scheduler::QueueScheduler;
use super::{ParkReason, QueueAction, Ticket};
use crate::Millis;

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
        if self.now >= self.rescue_until
            && self.probe.is_none()
            && self.rescue_deadline().is_some_and(|at| at <= self.now)
            && self.backlog.entries.values().any(|entry| entry.arrival.redelivered)
        {
            self.begin_rescue();
        }
    }

    /// Counts a hold that ran out. This covers a handler that makes no progress although its breaker is closed.
    pub(super) fn hold_ran_out(&mut self) {
        self.streaks.holds = self.streaks.holds.saturating_add(1);
        if self.limits.deliveries.is_some_and(|limit| self.streaks.holds >= limit.div_ceil(2)) {
            self.begin_rescue();
        }
    }

    /// A rescue lasts long enough to reach the messages that the broker's client has prefetched.
    fn begin_rescue(&mut self) {
        self.rescue_until = self.now + Millis(self.limits.max_hold.unwrap_or_default().0 / 2);
        for ticket in self.paused.drain(..) {
            self.backlog.schedule(ticket, self.now);
        }
        self.backlog.wake_redelivered();
    }

    pub(super) fn cancel_rescue(&mut self) {
        (self.streaks.holds, self.rescue_until) = (0, Millis(0));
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

    pub(super) fn replay_rescued(&mut self) {
        self.actions.extend(self.rescued.drain(..).map(QueueAction::Replay));
    }
}
