//! Divides a scheduler's slots between retries and untried messages.

use std::collections::BTreeSet;

use crate::{BatchId, BatchReport, Millis, Outcome};

/// While retries fail, they get half the slots, or half the time of a single one. Handlers that share slots share this too,
/// or two failing ones could take them all.
///
/// A queue's due retries run before its untried messages. A log's first pass through the ready queue.
/// `slow_retries_leave_slots_to_untried_messages` shows the wait that it prevents.
#[derive(Debug)]
pub(crate) struct RetrySlots {
    slots: usize,
    /// How many retries may run beside untried messages. A failure resets it, and each successful retry adds one.
    limit: usize,
    running: BTreeSet<BatchId>,
    /// Until when untried messages go first, if there is only one slot.
    yields_until: Millis,
    /// Whether one has used that time. The slot then stays free for the next, which may be on its way.
    has_yielded: bool,
}

impl RetrySlots {
    pub(crate) fn new(slots: usize) -> Self {
        Self { slots, limit: slots, running: BTreeSet::new(), yields_until: Millis(0), has_yielded: false }
    }

    /// Returns whether a retry may take a free slot. `has_untried` says that an untried message would otherwise.
    pub(crate) fn admit(&self, now: Millis, has_untried: bool) -> bool {
        match self.limit {
            0 => !(has_untried || self.has_yielded) || self.yields_until <= now,
            limit => self.running.len() < limit,
        }
    }

    /// Returns whether a retry may start and still leave room for another.
    pub(crate) fn has_two_free(&self) -> bool {
        self.running.len() + 1 < self.limit
    }

    /// Returns whether untried messages go first where only one batch can run.
    pub(crate) fn yields(&self, now: Millis) -> bool {
        now < self.yields_until
    }

    /// Returns when a refused retry may start, unless it waits for a batch to end.
    pub(crate) fn next_wakeup(&self, now: Millis) -> Option<Millis> {
        (self.limit == 0 && now < self.yields_until).then_some(self.yields_until)
    }

    /// Returns whether retries are kept out of some slots.
    pub(crate) fn is_limited(&self) -> bool {
        self.limit < self.slots
    }

    /// Returns how many retries are running.
    pub(crate) fn running(&self) -> usize {
        self.running.len()
    }

    /// Returns whether a running batch is a retry.
    pub(crate) fn has(&self, batch: BatchId) -> bool {
        self.running.contains(&batch)
    }

    pub(crate) fn started(&mut self, retry: BatchId) {
        self.running.insert(retry);
    }

    /// Records the end of any batch.
    pub(crate) fn finished(
        &mut self,
        now: Millis,
        batch: BatchId,
        took: Millis,
        outcome: Outcome,
        report: BatchReport,
    ) {
        let is_retry = self.running.remove(&batch);
        self.has_yielded = !is_retry;
        if outcome == Outcome::Done {
            self.limit = self.slots.min(self.limit + usize::from(is_retry));
        } else if outcome == Outcome::Failed
            || (is_retry && outcome == Outcome::Rejected)
            || report.in_handler
            || report.is_behind_stored
        {
            self.limit = self.slots / 2;
            if is_retry {
                self.yields_until = now + took.max(Millis(1));
            }
        }
    }
}
