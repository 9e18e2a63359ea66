//! Shares slow slots between untried messages and retries.
//!
//! Each lease brings them in the same order, so one class could take every slot while the others are given back. When a
//! worker gives messages back, the classes that wait for a slot therefore line up. A class leaves the line when it starts.
//!
//! The line spans all groups, because they compete for slots too. If each group only alternated between its own two
//! classes, a backlog of jobs would keep a single slot from the dead letters of every partition.

use super::backlog::{Backlog, Entry};
use super::{QueueScheduler, Ticket};
use crate::OrderKey;

/// How many leases in a row may miss a class before it loses its place. Its messages may still be on their way back to the
/// table, or another worker may have finished them.
const MAX_MISSES: u32 = 4;

/// One group's untried messages, or its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageClass {
    group: Option<OrderKey>,
    was_tried: bool,
}

/// A class in the line.
#[derive(Debug)]
pub(super) struct PassedOver {
    pub(super) class: MessageClass,
    misses: u32,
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
            if self.passed_over.iter().all(|waiting| waiting.class != class) {
                self.passed_over.push(PassedOver { class, misses: 0 });
            }
        }
    }

    /// Drops the classes that leases no longer bring. Call it after each lease.
    pub(super) fn prune_line(&mut self) {
        self.passed_over.retain_mut(|waiting| {
            let is_present = self.backlog.runnable_classes().any(|class| class == waiting.class);
            waiting.misses = if is_present { 0 } else { waiting.misses + 1 };
            waiting.misses <= MAX_MISSES
        });
    }

    /// Returns the first candidate of the class that has waited longest, or else the first of all.
    pub(super) fn first_in_line<'a>(
        &self,
        mut candidates: impl Iterator<Item = &'a Ticket> + Clone,
    ) -> Option<&'a Ticket> {
        let first_of = |waiting: &PassedOver| {
            candidates.clone().find(|ticket| self.backlog.entries[ticket].class() == waiting.class)
        };
        self.passed_over.iter().find_map(first_of).or_else(|| candidates.next())
    }
}
