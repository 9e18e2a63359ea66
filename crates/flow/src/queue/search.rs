//! Finds the held messages that are due, at a cost that does not grow with the backlog.
//!
//! Most rows of a backlog may wait behind an earlier row with their order key, so searching from the start for each
//! message would be quadratic. One cursor therefore passes each row once. The successor of a finished message is looked
//! up by its key. A second, slower cursor cycles behind the first for rows that became due later.

use std::collections::BTreeSet;

use crate::Millis;

/// The number of due rows that one scan examines.
const PAGE: usize = 500;
/// The pause after a page of new rows of which none can run.
const BLOCKED_DELAY: Millis = Millis(25);

/// A request to examine the first `limit` due rows with ids in `after + 1..=until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scan {
    pub after: i64,
    pub until: i64,
    pub limit: usize,
}

/// The rows of a [`Scan`] in ascending order: each id, and whether the row has no open predecessor.
pub type Page = Vec<(i64, bool)>;

#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    after: i64,
    due: Millis,
}

/// One consumer's search.
#[derive(Debug, Default)]
pub struct HeldSearch {
    poll: Millis,
    front: Cursor,
    rear: Cursor,
    candidates: BTreeSet<i64>,
}

impl HeldSearch {
    /// Creates a search that scans every `poll` while it finds nothing.
    #[must_use]
    pub fn new(poll: Millis) -> Self {
        Self { poll, ..Self::default() }
    }

    /// Returns the scans that are due.
    #[must_use]
    pub fn scans(&self, now: Millis) -> Vec<Scan> {
        let rear = Scan { after: self.rear.after, until: self.front.after, limit: PAGE };
        let front = Scan { after: self.front.after, until: i64::MAX, limit: PAGE };
        let needs_more = self.front.due <= now && self.candidates.len() < PAGE;
        [(self.rear.due <= now).then_some(rear), needs_more.then_some(front)].into_iter().flatten().collect()
    }

    pub fn scanned(&mut self, now: Millis, scan: Scan, page: &Page) {
        let known = self.candidates.len();
        self.candidates.extend(page.iter().filter(|(_, is_head)| *is_head).map(|(id, _)| id));
        let (is_full, last) = (page.len() >= scan.limit, page.last().map_or(scan.after, |(id, _)| *id));
        let is_fruitful = self.candidates.len() > known;
        if scan.until == i64::MAX {
            let delay = if is_fruitful {
                Millis(0)
            } else if is_full {
                BLOCKED_DELAY
            } else {
                self.poll
            };
            self.front = Cursor { after: last, due: now + delay };
        } else {
            // Do not advance past rows that there is no room for.
            let after = if is_full && self.candidates.len() < 4 * PAGE { last } else { 0 };
            self.rear =
                Cursor { after, due: now + if is_full { self.poll.min(Millis(100)) } else { self.poll } };
        }
    }

    /// Adds the successors of finished messages. The front cursor will find those that it has not passed.
    pub fn follow(&mut self, successors: impl IntoIterator<Item = i64>) {
        self.candidates.extend(successors.into_iter().filter(|id| *id <= self.front.after));
    }

    /// Scans at once if no candidate is left, because a finished message may have made others due.
    pub fn expect_more(&mut self) {
        if self.candidates.is_empty() {
            (self.front.due, self.rear.due) = (Millis(0), Millis(0));
        }
    }

    /// Removes and returns the oldest candidates.
    pub fn take(&mut self, count: usize) -> Vec<i64> {
        std::iter::from_fn(|| self.candidates.pop_first()).take(count).collect()
    }

    /// Returns when there is next something to scan or take.
    #[must_use]
    pub fn due(&self) -> Millis {
        if self.candidates.is_empty() { self.front.due.min(self.rear.due) } else { Millis(0) }
    }
}
