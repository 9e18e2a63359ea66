//! Stores messages in the database when the broker can no longer keep them for the worker. They run from there, in order.
//!
//! Every restart, lost connection and expired hold costs each in-flight message a delivery, whoever caused it. So the
//! worker moves a message to the database while it has deliveries to spare, and before its hold ends.

use super::scheduler::QueueScheduler;
use super::{Arrival, Ticket};
use crate::{Millis, OnFailure};

/// Below the time after which a waiting backlog is a stall.
const MAX_START_DELAY: Millis = Millis(30_000);

/// Returns how long a new worker waits before it receives, after this many in a row died before their first messages were
/// safe. A restart loop that is too fast for a rescue then stops spending deliveries.
#[must_use]
pub fn start_delay(unsafe_starts: u32) -> Millis {
    if unsafe_starts == 0 { Millis(0) } else { Millis(250 << unsafe_starts.min(7)).min(MAX_START_DELAY) }
}

impl QueueScheduler {
    /// Returns whether messages are on their way to the database, and not merely waiting for a handler to return.
    #[must_use]
    pub fn is_rescuing(&self) -> bool {
        let is_rescued = |ticket| self.backlog.entries.get(ticket).is_some_and(|entry| entry.is_rescued);
        let batches = || self.batches.values();
        self.backlog.rescued > 0
            && (batches().any(|batch| batch.store.is_some())
                || !batches().any(|batch| batch.park.is_none() && batch.tickets.iter().any(is_rescued)))
    }

    /// A stored message that keeps failing is parked, which the other policies forbid.
    pub(super) fn may_rescue(&self) -> bool {
        self.config.retry.on_failure == OnFailure::Park
    }

    /// Returns whether half of a message's deliveries are spent. The rest cover restarts that interrupt its rescue.
    pub(super) fn is_endangered(&self, arrival: Arrival) -> bool {
        let is_spent = |limit: u32| arrival.deliveries.map_or(arrival.redelivered, |count| count > limit / 2);
        self.may_rescue() && self.limits.deliveries.is_some_and(is_spent)
    }

    /// Returns when a message received at this time is rescued, which leaves a margin before its hold ends.
    pub(super) fn rescue_time(&self, received: Millis) -> Option<Millis> {
        self.limits.max_hold.filter(|_| self.may_rescue()).map(|Millis(max)| received + Millis(max / 10 * 7))
    }

    /// Returns the oldest message that its age has not rescued yet, and when it will.
    pub(super) fn next_rescue(&self) -> Option<(Ticket, Millis)> {
        let (ticket, entry) = self.backlog.entries.range(self.aged_before..).next()?;
        Some((*ticket, self.rescue_time(entry.received)?))
    }

    pub(super) fn check_rescue(&mut self) {
        while let Some((ticket, _)) = self.next_rescue().filter(|(_, at)| *at <= self.now) {
            self.rescue(ticket);
            self.aged_before = Ticket(ticket.0 + 1);
        }
        self.make_room();
    }

    /// Rescues a message, and those that must precede it.
    pub(super) fn rescue(&mut self, ticket: Ticket) {
        let rescued = self.backlog.rescue(ticket);
        self.policy.withdraw(|in_flight| rescued.contains(in_flight));
    }
}
