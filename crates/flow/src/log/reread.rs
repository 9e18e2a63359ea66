//! Decides whether a consumer may reread a topic as if it had never read it.
//!
//! A filtered record leaves no event key, so only its offset marks it as processed. Discarding the offsets applies it,
//! together with every other record that has no key. That is safe only if each applied or rejected event still has one.

use crate::{NextOffset, Offsets, ProcessedOffsets};

/// The events in a consumer's past that bear on whether its inbox is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyHistory {
    /// Those that leave a processed event without its key, the most lasting first.
    pub gaps: Vec<KeyGap>,
    /// Those that may have.
    pub doubts: Vec<Doubt>,
}

/// Why an event that must not be applied can lack its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyGap {
    #[error("it has run with `mode = upsert`, which stores no event keys")]
    Upsert,
    /// This includes `on_late = skip`, which skips nothing before the first key is pruned.
    #[error("event keys were pruned")]
    Pruned,
    #[error("it took over from another consumer, whose events have no keys here")]
    Predecessor,
    #[error("its event keys were imported, and the old table may have lacked some")]
    Imported,
    #[error("`consumers accept-key` changed its key, so earlier events would look new")]
    KeyChanged,
    #[error("`forget` deleted an event key")]
    Forgotten,
    #[error("a release before 0.2 renamed it, which hides whether it lost event keys")]
    Renamed,
    #[error("`progress drop` deleted the record of which offsets it never read")]
    ProgressDropped,
    #[error("`on_out_of_range` skipped deleted records, whose resends have no event keys")]
    OutOfRange,
    #[error("a log that it reads was truncated")]
    Truncated,
    #[error("it skipped or adopted offsets, and neither their events nor resends of them have keys")]
    Skipped,
    #[error("it has dropped dead letters, which have no event keys")]
    DroppedLetters,
    #[error("it has erased or expired dead letters, whose contents a reread could store again")]
    ErasedLetters,
}

/// A possible [`KeyGap`] that the database cannot rule out, but an operator can.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error(
        "a release before 0.2 ran it with `mode = upsert`, changed or forgot its keys, renamed it or skipped offsets"
    )]
    EarlierRelease,
    #[error("its key function once returned other keys")]
    KeyFunction,
    #[error("its `position` keys changed with the topic's id")]
    PositionKey,
    #[error("the offsets that an operator set were those of another consumer")]
    OffsetsSet,
    #[error("another consumer applied the records before its first offset")]
    StartedLater,
}

/// Why a topic is not reread.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "{0}. A reread could repeat or revive events; publish the filtered events again, with their original \
         ids"
    )]
    KeyGap(KeyGap),
    #[error("it has not read this topic, so it has filtered nothing; start its worker")]
    NoProgress,
    #[error(
        "its offsets belong to another cluster or a deleted topic; correct --brokers, or publish the filtered events \
         again"
    )]
    OtherLog,
    #[error("Kafka has deleted records that it has not read; see `handstamp doctor`")]
    Behind,
    #[error(
        "it has open dead letters or stored messages, which have no event keys yet; apply them with \
         `handstamp dlq replay` or wait for the workers, then retry. Dropping one rules this command out"
    )]
    Waiting,
    #[error("its running workers differ in their `when` filter; finish the deploy, then retry")]
    MixedFilters,
    #[error(
        "the database cannot show whether {}. Events would then be applied twice; if you can rule that out, add \
         --assume-keys-complete",
        list(.0)
    )]
    Unproven(Vec<Doubt>),
}

fn list(doubts: &[Doubt]) -> String {
    doubts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", or whether ")
}

/// A progress row, and the log that it refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RereadPartition {
    /// The log's first offset, or `None` if the row belongs to another log.
    pub low: Option<NextOffset>,
    /// The row's watermark.
    pub next: NextOffset,
    /// The offsets that the row records as processed.
    pub processed: ProcessedOffsets,
}

/// The state of a consumer that an operator wants to reread a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reread {
    /// The consumer's past, on all of its sources.
    pub history: KeyHistory,
    /// Its progress on the topic.
    pub partitions: Vec<RereadPartition>,
    /// Whether a broker's messages wait in the database, as dead letters or otherwise.
    pub has_waiting: bool,
    /// The filter of each running worker.
    pub filters: Vec<String>,
    /// Whether the operator has ruled out every [`Doubt`].
    pub assumes_complete: bool,
}

impl Reread {
    /// Returns each partition's new state, in order. The consumer resumes at its `passed`.
    ///
    /// # Errors
    /// Returns a [`Refusal`] unless a missing key proves that an event is new. Lasting reasons come first, so that an
    /// operator does not remove a temporary one in vain.
    pub fn decide(&self) -> Result<Vec<ProcessedOffsets>, Refusal> {
        if let Some(&gap) = self.history.gaps.first() {
            return Err(Refusal::KeyGap(gap));
        }
        if self.partitions.is_empty() {
            return Err(Refusal::NoProgress);
        }
        let rewound = self.partitions.iter().map(RereadPartition::rewound).collect::<Result<Vec<_>, _>>()?;
        let mut doubts = self.history.doubts.clone();
        if rewound.iter().any(|processed| !processed.skipped.is_empty()) {
            // Unless an operator set offsets, the only skipped ones precede the consumer's own first start.
            if doubts.contains(&Doubt::OffsetsSet) {
                return Err(Refusal::KeyGap(KeyGap::Skipped));
            }
            doubts.push(Doubt::StartedLater);
        }
        if self.has_waiting {
            return Err(Refusal::Waiting);
        }
        // A worker with the old filter would skip its partitions' records again, and the result would look complete.
        if self.filters.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(Refusal::MixedFilters);
        }
        if doubts.is_empty() || self.assumes_complete { Ok(rewound) } else { Err(Refusal::Unproven(doubts)) }
    }
}

impl RereadPartition {
    /// Discards the processed offsets that the log still has, above the skipped ones. The deleted ones stay processed, or
    /// a second reread would take them for skipped.
    fn rewound(&self) -> Result<ProcessedOffsets, Refusal> {
        let low = self.low.ok_or(Refusal::OtherLog)?;
        if self.processed.log_end.is_some() {
            return Err(Refusal::KeyGap(KeyGap::Truncated));
        }
        if self.next < low {
            return Err(Refusal::Behind);
        }
        let skipped = self.processed.skipped.clone();
        let passed = skipped.ranges().last().map_or(low, |(_, end)| end.max(low));
        Ok(ProcessedOffsets { passed, ahead: Offsets::default(), skipped, log_end: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Offset;

    /// Returns a consumer that has read `first..100` of a log that now begins at `low`.
    fn consumer(first: i64, low: i64) -> Reread {
        let next = NextOffset(100);
        let processed = ProcessedOffsets { passed: next, ..ProcessedOffsets::from(NextOffset(first)) };
        let partitions = vec![RereadPartition { low: Some(NextOffset(low)), next, processed }];
        Reread { partitions, ..Reread::default() }
    }

    fn start(reread: &Reread) -> Result<i64, Refusal> {
        reread.decide().map(|rewound| rewound[0].passed.0)
    }

    #[test]
    fn a_reread_discards_the_offsets_in_the_log_and_can_be_repeated() {
        let mut reread = consumer(0, 20);
        reread.partitions[0].processed.ahead.insert(Offset(105), NextOffset(110));
        for _ in 0..2 {
            let processed = reread.decide().unwrap().remove(0).reset(NextOffset(20));
            assert_eq!(processed, ProcessedOffsets { passed: NextOffset(20), ..ProcessedOffsets::default() });
            reread.partitions[0].next = processed.passed;
            reread.partitions[0].processed = processed;
        }
    }

    #[test]
    fn a_later_start_needs_the_operator_and_stays_skipped() {
        assert_eq!(start(&consumer(30, 20)), Err(Refusal::Unproven(vec![Doubt::StartedLater])));
        assert_eq!(start(&Reread { assumes_complete: true, ..consumer(30, 20) }), Ok(30));
        assert_eq!(start(&Reread { assumes_complete: true, ..consumer(30, 40) }), Ok(40));
    }

    #[test]
    fn an_assumption_overrides_no_known_gap() {
        let mut reread = Reread { assumes_complete: true, ..consumer(30, 40) };
        reread.history.doubts.push(Doubt::OffsetsSet);
        assert_eq!(start(&reread), Err(Refusal::KeyGap(KeyGap::Skipped)));
        reread.history.gaps.push(KeyGap::Pruned);
        assert_eq!(start(&reread), Err(Refusal::KeyGap(KeyGap::Pruned)));
    }

    #[test]
    fn deleted_unread_records_are_not_skipped_silently() {
        assert_eq!(start(&consumer(0, 101)), Err(Refusal::Behind));
    }

    #[test]
    fn running_workers_must_report_one_filter() {
        let with = |filters: &[&str]| {
            let filters = filters.iter().map(|filter| (*filter).to_owned()).collect();
            start(&Reread { filters, ..consumer(0, 0) })
        };
        assert_eq!(with(&["wide", "wide"]), Ok(0));
        assert_eq!(with(&["wide", "narrow"]), Err(Refusal::MixedFilters));
    }
}
