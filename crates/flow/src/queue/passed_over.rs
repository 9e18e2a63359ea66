//! Shares slow slots between untried messages and retries.

use super::{Arrival, QueueScheduler, Ticket};
use crate::OrderKey;

/// One group's untried messages, or its retries.
type Class = (Option<OrderKey>, bool);

fn class(arrival: &Arrival) -> Class {
    (arrival.group, arrival.was_tried)
}

/// The classes that have had a message given back since their last start, longest waiting first.
///
/// Each lease brings the classes in the same order. Without this, the first would take every slot, and the others would
/// always be given back.
#[derive(Debug, Default)]
pub(super) struct PassedOver(Vec<Class>);

impl PassedOver {
    pub(super) fn given_back(&mut self, arrival: &Arrival) {
        if !self.0.contains(&class(arrival)) {
            self.0.push(class(arrival));
        }
    }

    /// Drops the classes that a lease has not brought again, since another worker may have finished them.
    pub(super) fn received(&mut self, arrivals: &[(Ticket, Arrival)]) {
        self.0.retain(|waiting| arrivals.iter().any(|(_, arrival)| class(arrival) == *waiting));
    }

    pub(super) fn started(&mut self, arrival: &Arrival) {
        self.0.retain(|waiting| *waiting != class(arrival));
    }
}

impl QueueScheduler {
    /// Returns the first candidate of the class that has waited longest, or else the first of all.
    pub(super) fn first_in_line<'a>(
        &self,
        mut candidates: impl Iterator<Item = &'a Ticket> + Clone,
    ) -> Option<&'a Ticket> {
        let first_of = |waiting: &Class| {
            candidates.clone().find(|ticket| class(&self.backlog.entries[ticket].arrival) == *waiting)
        };
        self.passed_over.0.iter().find_map(first_of).or_else(|| candidates.next())
    }
}
