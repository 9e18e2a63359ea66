//! Chooses in advance what follows a batch in its slot, so that the batch's commit can also claim that message.
//!
//! An announcement affects only the order of messages that could all start. It never leaves a slot idle, and the other
//! slots pass an announced message only for [`MAX_CHAIN`].

use std::collections::BTreeMap;

use crate::{BatchId, Millis, Outcome};

/// How long each commit may begin the next transaction. A pooler can lend the server's connection only between chains.
pub const MAX_CHAIN: Millis = Millis(100);

/// The announcements of a scheduler's batches. `T` identifies what can start.
#[derive(Debug)]
pub(crate) struct Chains<T> {
    /// The running batch that announced it, and when that lapses.
    announced: BTreeMap<T, (BatchId, Millis)>,
    /// Those whose batches have just committed.
    due: Vec<T>,
}

impl<T: Copy + Ord> Chains<T> {
    pub(crate) fn new() -> Self {
        Self { announced: BTreeMap::new(), due: Vec::new() }
    }

    pub(crate) fn announce(&mut self, now: Millis, batch: BatchId, next: T) {
        self.announced.insert(next, (batch, now + MAX_CHAIN));
    }

    /// Returns whether a running batch may be about to claim it.
    pub(crate) fn is_announced(&self, now: Millis, next: T) -> bool {
        self.announced.get(&next).is_some_and(|(_, until)| now < *until)
    }

    /// Records the end of a batch that announced `next`.
    pub(crate) fn finished(&mut self, now: Millis, batch: BatchId, next: T, outcome: Outcome) {
        if self.announced.get(&next).is_some_and(|(by, _)| *by == batch) {
            let is_claimed = outcome == Outcome::Done && self.is_announced(now, next);
            self.due.extend(is_claimed.then_some(next));
            self.announced.remove(&next);
        }
    }

    /// Returns what a commit has probably claimed, and so should start first.
    pub(crate) fn due(&self) -> &[T] {
        &self.due
    }

    /// Ends a dispatch. What has not started by now loses its claim.
    pub(crate) fn dispatched(&mut self) {
        self.due.clear();
    }
}
