//! Decides where a consumer reads while it takes over from a predecessor, which has another group.
//!
//! Both claim each id in the predecessor's table, so they may read the same records. The consumer starts at the
//! predecessor's offsets. If it later falls behind them, it reads on only if the table has the next record's id: a missing
//! id was either pruned or never applied, and only an operator can tell which.

use std::ops::Range;

use crate::NextOffset;

/// What a progress row needs before its partition opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Gap {
    None,
    /// The predecessor has committed these records, so its table must have the first id among them.
    Check(Range<i64>),
    /// The row went back, as in a restore. The ids that are missing below this offset were lost with their writes.
    Accept(NextOffset),
}

/// Compares the highest offset that a row has `passed` with the committed offsets of its `own` group and of the
/// predecessor's. Missing ids below `accepted` are known to be unapplied.
#[must_use]
pub fn gap(passed: NextOffset, own: Option<NextOffset>, theirs: NextOffset, accepted: NextOffset) -> Gap {
    let start = passed.max(accepted);
    if theirs <= start {
        Gap::None
    } else if own > Some(start) {
        Gap::Accept(theirs)
    } else {
        Gap::Check(start.0..theirs.0)
    }
}

/// Why a consumer does not start a topic or a partition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwitchRefusal<'a> {
    /// The group's name is wrong, or Kafka has expired its offsets.
    #[error(
        "the predecessor's group `{group}` has no committed offsets on this topic, so `{consumer}` does not know where \
         to start: correct the name in `Predecessor::new` or, if that consumer never read this topic, run \
         `handstamp progress reset {consumer} --topic {topic} --to-start`"
    )]
    NoOffsets { consumer: &'a str, topic: &'a str, group: &'a str },
    /// The statement or the handler's key differs from the predecessor's, so the two would not see each other's ids.
    #[error(
        "the claim of `{consumer}` finds none of the ids that group `{group}` processed last, such as {example}, so \
         both would apply each event: check that the statement and the handler's `key` give the row that the \
         predecessor writes. Only if its table has pruned those ids, run \
         `handstamp progress adopt {consumer} --topic {topic} --group {group}`"
    )]
    UnknownIds { consumer: &'a str, topic: &'a str, group: &'a str, example: &'a str },
    /// The predecessor may have started past this partition's records, or pruned their ids.
    #[error(
        "the predecessor's group `{group}` has no committed offset on this partition, so `{consumer}` cannot tell which \
         records it applied: wait until it commits one, or choose with \
         `handstamp progress reset {consumer} --topic {topic} --partition {partition} --to-start` or `--to-end`"
    )]
    NoOffset { consumer: &'a str, topic: &'a str, group: &'a str, partition: i32 },
    /// Reading on could repeat events, and skipping could lose them.
    #[error(
        "group `{group}` has committed offsets past `{consumer}`, but its table lacks {example}, the first id in \
         between. If it applied those records and has pruned their ids, skip them with \
         `handstamp progress adopt {consumer} --topic {topic} --group {group} --yes`. If it did not apply that record, \
         apply each of this partition's missing ids with \
         `handstamp progress reset {consumer} --topic {topic} --partition {partition} --to {next}`"
    )]
    MissingId {
        consumer: &'a str,
        topic: &'a str,
        group: &'a str,
        example: &'a str,
        partition: i32,
        next: i64,
    },
    /// Each event would reach only one of the two.
    #[error(
        "`{consumer}` and `{other}` have the same claim in their predecessor's table, so each would miss the events that \
         the other applies: give each handler a row of its own"
    )]
    SharedClaim { consumer: &'a str, other: &'a str },
    /// It would apply again what the predecessor has applied.
    #[error(
        "a switch from group `{group}`, which has read this topic, is under way, but `{consumer}` has no claim in its \
         table: add one with `Predecessor::claim` or, if the handler is new, choose its start with \
         `handstamp progress reset {consumer} --topic {topic} --to-start` or `--to-end`"
    )]
    NoClaim { consumer: &'a str, topic: &'a str, group: &'a str },
    /// It would repeat the events whose ids were pruned, or miss those of the downtime.
    #[error(
        "`{consumer}` has imported another consumer's ids, but its group has no committed offsets, so it cannot start \
         where that consumer stopped: give it that consumer's group with `.group(…)` or, if the ids cover the whole \
         topic, run `handstamp progress reset {consumer} --topic {topic} --to-start`"
    )]
    OnlyImported { consumer: &'a str, topic: &'a str },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(passed: i64, own: Option<i64>, theirs: i64, accepted: i64) -> Gap {
        gap(NextOffset(passed), own.map(NextOffset), NextOffset(theirs), NextOffset(accepted))
    }

    #[test]
    fn the_records_that_only_the_predecessor_has_committed_are_checked() {
        assert_eq!(decide(10, Some(10), 50, 0), Gap::Check(10..50));
        assert_eq!(decide(10, None, 50, 30), Gap::Check(30..50));
    }

    #[test]
    fn a_row_that_is_not_behind_needs_no_check() {
        assert_eq!(decide(10, Some(10), 10, 0), Gap::None);
        assert_eq!(decide(10, Some(90), 50, 50), Gap::None);
    }

    #[test]
    fn a_row_that_went_back_applies_what_the_table_lacks() {
        assert_eq!(decide(10, Some(90), 50, 0), Gap::Accept(NextOffset(50)));
    }
}
