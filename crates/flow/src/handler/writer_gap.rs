//! Leaves gaps for other writers in a database whose only write lock is unfair.

use crate::Millis;

/// A writer that waits for SQLite's lock tries again every 100 ms.
const GAP: Millis = Millis(120);
/// How much work may precede a gap: a fifth of the usual busy timeout.
const MAX_BUSY: Millis = Millis(1_000);

/// Decides when a worker's next batch may take the write lock.
#[derive(Debug, Default)]
pub struct WriterGap {
    /// How long batches have run since the last gap.
    busy: Millis,
    started: Millis,
    ended: Millis,
}

impl WriterGap {
    #[must_use]
    pub fn next_start(&self) -> Option<Millis> {
        (self.busy >= MAX_BUSY).then_some(self.ended + GAP)
    }

    pub fn started(&mut self, now: Millis) {
        if now >= self.ended + GAP {
            self.busy = Millis(0);
        }
        self.started = now;
    }

    pub fn ended(&mut self, now: Millis) {
        self.busy = self.busy + Millis(now.0.saturating_sub(self.started.0));
        self.ended = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_pauses_after_each_second_of_work() {
        let mut gap = WriterGap::default();
        let mut now = Millis(0);
        for _ in 0..12 {
            now = gap.next_start().unwrap_or(now);
            gap.started(now);
            now = now + Millis(250);
            gap.ended(now);
        }
        assert_eq!(now, Millis(3_240));
    }
}
