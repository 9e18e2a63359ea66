//! Shares slow slots between untried messages and retries.
//!
//! Each lease brings them in the same order, so one class could take every slot while the others are given back. When a
//! worker gives messages back, the classes that wait for a slot therefore line up. A class leaves the line when it starts.

use super::backlog::{Backlog, Entry};
use super::{QueueScheduler, Ticket};
use crate::OrderKey;

/// One group's untried messages, or its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageClass {
    group: Option<OrderKey>,
    was_tried: bool,
}

impl Entry {
    pub(super) fn class(&self) -> MessageClass {
        MessageClass { group: self.arrival.group, was_tried: self.arrival.was_tried }
    }
}

impl Backlog {
    fn runnable_classes(&self) -> impl Iterator<Item = MessageClass> {
        self.retries.iter().chain(&self.ready).map(|ticket| self.entries[ticket].class())
    }
}

impl QueueScheduler {
    pub(super) fn line_up(&mut self) {
        for class in self.backlog.runnable_classes() {
            if !self.passed_over.contains(&class) {
                self.passed_over.push(class);
            }
        }
    }

    /// Drops the classes that have no message even after a lease. Another worker may have finished them.
    pub(super) fn prune_line(&mut self) {
        self.passed_over.retain(|waiting| self.backlog.runnable_classes().any(|class| class == *waiting));
    }

    /// Returns the first candidate of the class that has waited longest, or else the first of all.
    pub(super) fn first_in_line<'a>(
        &self,
        mut candidates: impl Iterator<Item = &'a Ticket> + Clone,
    ) -> Option<&'a Ticket> {
        let first_of = |class: &MessageClass| {
            candidates.clone().find(|ticket| self.backlog.entries[ticket].class() == *class)
        };
        self.passed_over.iter().find_map(first_of).or_else(|| candidates.next())
    }
}
