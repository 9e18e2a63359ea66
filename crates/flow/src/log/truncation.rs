//! Detects log truncation and decides how to recover from it.
//!
//! After an unclean leader election, or a broker restored from a backup, new records take the offsets of records that
//! were already processed. Each progress row therefore stores an [`Anchor`], which a worker compares with the log
//! before it trusts the row.

use std::ops::Range;

use crate::ProcessedOffsets;

/// Identifies the record at an offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordId {
    /// Its offset.
    pub offset: i64,
    /// The epoch of the leader that appended it, or -1 if the broker has none.
    pub leader_epoch: i32,
    /// A hash of its timestamp, key and payload.
    pub digest: u64,
}

/// The newest record that a consumer has fetched. If the log still has it, it also has everything that was processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Anchor {
    /// The fetch position. Only transaction markers and aborted records lie between the record and this.
    pub end: i64,
    /// The record.
    pub record: RecordId,
}

/// The extent of a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRange {
    /// The first offset.
    pub low: i64,
    /// The end of what a consumer can read.
    pub high: i64,
    /// The current leader's epoch, or -1 if the broker has none.
    pub leader_epoch: i32,
}

/// Where the log diverges from the records that the consumer read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// A newer leader wrote everything from this offset on.
    At(i64),
    /// The anchor is gone, and leader epochs do not show where the log changed.
    Somewhere,
    /// The progress was found beyond the end of the log, and no anchor explains why.
    Unexplained,
}

impl From<RecordId> for Anchor {
    fn from(record: RecordId) -> Self {
        Self { end: record.offset + 1, record }
    }
}

impl Anchor {
    /// Creates an anchor for a position that follows a transaction marker, which a consumer never sees. Any record that
    /// later appears at the marker's offset shows a truncation.
    #[must_use]
    pub fn after_marker(next: i64, log: LogRange) -> Self {
        RecordId { offset: next - 1, leader_epoch: log.leader_epoch, digest: 0 }.into()
    }

    /// Compares the anchor with a log. `read` returns the first record at or after an offset, or `None` at the end.
    ///
    /// # Errors
    /// Propagates errors from `read`.
    pub fn compare<E>(
        self,
        log: LogRange,
        mut read: impl FnMut(i64) -> Result<Option<RecordId>, E>,
    ) -> Result<Option<Divergence>, E> {
        let Self { end, record } = self;
        if end <= log.low {
            return Ok(None);
        }
        // The next record will be appended here, by the current leader.
        let log_end = RecordId { offset: log.high, leader_epoch: log.leader_epoch, digest: 0 };
        let mut first_from = |offset: i64| {
            let found = if offset < log.high { read(offset.max(log.low))? } else { None };
            Ok(found.unwrap_or(log_end))
        };
        let mut found = first_from(record.offset)?;
        if (found.offset, found.digest) == (record.offset, record.digest) {
            if end == record.offset + 1 {
                return Ok(None);
            }
            found = first_from(record.offset + 1)?;
            return Ok((found.offset < end).then_some(Divergence::At(found.offset)));
        }
        // A mere gap where the anchor was may be the work of compaction.
        if found.leader_epoch <= record.leader_epoch {
            return Ok((found.offset < end).then_some(Divergence::Somewhere));
        }
        // Epochs never decrease along a log: search for the first record of a newer leader.
        let (mut low, mut high) = (log.low, record.offset.min(log.high));
        while low < high {
            let middle = low.midpoint(high);
            let sample = first_from(middle)?;
            if sample.leader_epoch > record.leader_epoch {
                (found, high) = (sample, middle);
            } else {
                low = sample.offset + 1;
            }
        }
        Ok((found.offset < end).then_some(Divergence::At(found.offset)))
    }
}

/// Why rewinding could lose or repeat an effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hazard {
    /// New records would pass for duplicates of the ones whose offsets they took.
    PositionKey,
    /// No keys are stored.
    Upsert,
    /// Old records would be read again, and their keys may be gone.
    PrunedKeys,
    /// Old records would be read again, including some that an operator dropped.
    DroppedLetters,
    /// See [`Divergence::Unexplained`].
    Unexplained,
}

/// What a consumer does about a truncated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Treat everything from this offset on as unread, and let the inbox deduplicate.
    Rewind(i64),
    /// Wait for an operator.
    Halt {
        /// Why rewinding is unsafe.
        hazard: Hazard,
        /// The offset to resume from, if one is known to be right.
        resume_at: Option<i64>,
    },
}

impl Divergence {
    /// Decides how to recover. `handler` is a hazard of the handler's options, and `history` one of reading old records
    /// again.
    #[must_use]
    pub fn recovery(
        self,
        log: Range<i64>,
        processed: &ProcessedOffsets,
        handler: Option<Hazard>,
        history: Option<Hazard>,
    ) -> Recovery {
        // Records that the consumer skipped on purpose stay skipped.
        let start = processed.skipped.ranges().last().map_or(0, |(_, end)| end.0).min(log.end).max(log.start);
        let (offset, hazard) = match self {
            // Only records that were fetched but not processed are gone.
            Self::At(offset) if offset >= processed.end().0 => (offset, None),
            Self::At(offset) => (offset, handler),
            Self::Somewhere | Self::Unexplained => (start, handler.or(history)),
        };
        match (self, hazard) {
            (Self::Unexplained, None) => {
                Recovery::Halt { hazard: Hazard::Unexplained, resume_at: Some(offset) }
            }
            (_, None) => Recovery::Rewind(offset),
            (Self::At(_), Some(hazard)) => Recovery::Halt { hazard, resume_at: Some(offset) },
            (_, Some(hazard)) => Recovery::Halt { hazard, resume_at: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NextOffset;

    const OLD: u64 = 1;
    const NEW: u64 = 2;

    /// Compares an anchor at offset 199 of epoch 3 with a log made of runs of offsets, each with an epoch and a digest.
    fn compare(end: i64, runs: &[(Range<i64>, i32, u64)]) -> Option<Divergence> {
        let (last, leader_epoch, _) = runs.last().unwrap().clone();
        let log = LogRange { low: runs[0].0.start, high: last.end, leader_epoch };
        let records = runs.iter().cloned().flat_map(|(offsets, leader_epoch, digest)| {
            offsets.map(move |offset| RecordId { offset, leader_epoch, digest })
        });
        let anchor = Anchor { end, record: RecordId { offset: 199, leader_epoch: 3, digest: OLD } };
        anchor
            .compare::<()>(log, |offset| Ok(records.clone().find(|record| record.offset >= offset)))
            .unwrap()
    }

    #[test]
    fn a_record_at_the_offset_of_a_marker_is_truncation() {
        let anchor = Anchor::after_marker(200, LogRange { low: 0, high: 200, leader_epoch: 3 });
        for (first_new, divergence) in [(200, None), (150, Some(Divergence::At(150)))] {
            let record = |offset| RecordId {
                offset,
                leader_epoch: if offset < first_new { 3 } else { 4 },
                digest: OLD,
            };
            let read =
                |offset| Ok(Some(record(if offset == 199 && first_new == 200 { 200 } else { offset })));
            assert_eq!(
                anchor.compare::<()>(LogRange { low: 0, high: 300, leader_epoch: 4 }, read),
                Ok(divergence)
            );
        }
    }

    #[test]
    fn elections_compaction_retention_and_markers_are_not_truncation() {
        assert_eq!(compare(200, &[(0..200, 3, OLD), (200..250, 4, NEW)]), None);
        assert_eq!(compare(200, &[(0..150, 3, OLD), (210..250, 3, NEW)]), None);
        assert_eq!(compare(200, &[(0..150, 3, OLD), (210..250, 4, NEW)]), None);
        assert_eq!(compare(200, &[(200..250, 4, NEW)]), None);
        assert_eq!(compare(205, &[(0..200, 3, OLD), (205..205, 4, NEW)]), None);
    }

    #[test]
    fn the_first_record_of_a_newer_leader_is_found_however_far_the_log_has_regrown() {
        for cut in [0, 1, 100, 199] {
            for high in [cut, cut + 1, 200, 250] {
                assert_eq!(compare(200, &[(0..cut, 3, OLD), (cut..high, 4, NEW)]), Some(Divergence::At(cut)));
            }
        }
        let marker_at_anchor = [(0..100, 3, OLD), (100..199, 4, NEW), (200..250, 4, NEW)];
        assert_eq!(compare(200, &marker_at_anchor), Some(Divergence::At(100)));
        assert_eq!(compare(205, &[(0..200, 3, OLD), (202..250, 4, NEW)]), Some(Divergence::At(202)));
    }

    #[test]
    fn a_restored_broker_is_detected_without_a_newer_epoch() {
        for high in [100, 130, 250] {
            assert_eq!(compare(200, &[(0..100, 3, OLD), (100..high, 3, NEW)]), Some(Divergence::Somewhere));
        }
    }

    #[test]
    fn a_consumer_rewinds_only_where_its_keys_make_that_safe() {
        use Hazard::{PrunedKeys, Upsert};
        let processed =
            ProcessedOffsets { passed: NextOffset(200), ..ProcessedOffsets::from(NextOffset(40)) };
        let decide = |divergence: Divergence, handler, history| {
            divergence.recovery(0..250, &processed, handler, history)
        };
        assert_eq!(decide(Divergence::At(100), None, Some(PrunedKeys)), Recovery::Rewind(100));
        assert_eq!(decide(Divergence::At(200), Some(Upsert), None), Recovery::Rewind(200));
        assert_eq!(decide(Divergence::Somewhere, None, None), Recovery::Rewind(40));
        assert_eq!(
            decide(Divergence::At(100), Some(Upsert), None),
            Recovery::Halt { hazard: Upsert, resume_at: Some(100) }
        );
        assert_eq!(
            decide(Divergence::Somewhere, None, Some(PrunedKeys)),
            Recovery::Halt { hazard: PrunedKeys, resume_at: None }
        );
    }
}
