use std::ops::Range;

use crate::{NextOffset, Offsets};

/// The offsets that a progress row records as processed: those below `passed` except `skipped`, plus `ahead`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessedOffsets {
    /// The highest watermark that the consumer has reached.
    pub passed: NextOffset,
    /// The processed offsets above `passed`.
    pub ahead: Offsets,
    /// The offsets below `passed` that were never read, because the consumer started later or an operator skipped them.
    pub skipped: Offsets,
    /// The offset below `passed` at which the log was truncated. Records from there on are not the ones that were
    /// processed.
    pub log_end: Option<NextOffset>,
}

impl ProcessedOffsets {
    /// Creates the state of a consumer that starts at `next`.
    #[must_use]
    pub fn from(next: NextOffset) -> Self {
        Self::default().reset(next)
    }

    /// Returns the offset after the highest one that was processed.
    #[must_use]
    pub fn end(&self) -> NextOffset {
        self.ahead.ranges().last().map_or(self.passed, |(_, end)| end.max(self.passed))
    }

    /// Returns whether the consumer started or was moved past any of these offsets.
    #[must_use]
    pub fn has_skipped(&self, Range { start, end }: Range<NextOffset>) -> bool {
        self.skipped.ranges().any(|(first, after)| first.0.max(start.0) < after.min(end).0)
    }

    /// Returns the state after moving the consumer to `next`.
    ///
    /// The history is preserved: on rereading, the consumer skips processed records and applies the others.
    #[must_use]
    pub fn reset(&self, next: NextOffset) -> Self {
        let mut done = self.skipped.gaps_below(self.passed);
        for (first, end) in self.ahead.ranges() {
            done.insert(first, end);
        }
        if let Some(log_end) = self.log_end {
            done.remove_from(log_end);
        }
        let mut ahead = done.clone();
        ahead.remove_below(next);
        let passed =
            ahead.ranges().next().filter(|(first, _)| first.0 == next.0).map_or(next, |(_, end)| end);
        ahead.remove_below(passed);
        Self { passed, ahead, skipped: done.gaps_below(passed), log_end: None }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::Offset;

    impl ProcessedOffsets {
        /// Simulates consuming up to `next`.
        fn read_to(&mut self, next: i64) {
            self.passed = self.passed.max(NextOffset(next));
            self.ahead.remove_below(NextOffset(next));
        }

        fn is_processed(&self, offset: i64) -> bool {
            let offset = Offset(offset);
            self.ahead.contains(offset) || (offset.next() <= self.passed && !self.skipped.contains(offset))
        }
    }

    #[test]
    fn skipped_offsets_are_new_after_a_reset_back() {
        let mut processed = ProcessedOffsets::from(NextOffset(0));
        processed.read_to(2);
        processed = processed.reset(NextOffset(5));
        processed.read_to(6);
        processed = processed.reset(NextOffset(1));
        let offsets: Vec<_> = (0..8).filter(|offset| processed.is_processed(*offset)).collect();
        assert_eq!(offsets, [0, 1, 5]);
    }

    #[test]
    fn offsets_after_a_truncation_are_new() {
        let mut processed = ProcessedOffsets::from(NextOffset(0));
        processed.read_to(5);
        processed.log_end = Some(NextOffset(2));
        processed = processed.reset(NextOffset(0));
        assert_eq!((0..8).filter(|offset| processed.is_processed(*offset)).collect::<Vec<_>>(), [0, 1]);
    }

    proptest! {
        #[test]
        fn history_survives_any_resets(
            begins in 0_i64..10,
            steps in prop::collection::vec((0_i64..30, 0_i64..8), 0..12),
        ) {
            let (mut processed, mut at, mut expected) = (ProcessedOffsets::from(NextOffset(begins)), begins, BTreeSet::new());
            for (next, count) in steps {
                for _ in 0..count {
                    expected.insert(at);
                    at += 1;
                    processed.read_to(at);
                }
                processed = processed.reset(NextOffset(next));
                at = next;
                for offset in 0..50 {
                    prop_assert_eq!(processed.is_processed(offset), expected.contains(&offset), "{} {:?}", offset, processed);
                }
            }
        }
    }
}
