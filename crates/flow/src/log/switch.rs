//! Decides where a consumer reads while it takes over from a predecessor, which has another group.
//!
//! Both claim each id in the predecessor's table, so they may read the same records. But that table may have pruned the
//! ids of old records, so the consumer never reads below the predecessor's committed offset while it can trust it.

use crate::NextOffset;

/// What to do with a progress row when its partition opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Follow {
    Stay,
    /// The predecessor has processed every record below this offset.
    SkipTo(NextOffset),
    /// The row went back, in a restore or a reset. The predecessor's offsets may cover writes that were lost with it, so
    /// from now on only its table counts.
    Distrust,
}

/// Compares a row's `next` with the committed offsets of its `own` group and of the predecessor's, in a log that ends
/// at `end`.
#[must_use]
pub fn follow(
    next: NextOffset,
    own: Option<NextOffset>,
    theirs: Option<NextOffset>,
    end: NextOffset,
) -> Follow {
    match theirs {
        _ if own > Some(next) => Follow::Distrust,
        Some(theirs) if next < theirs && theirs <= end => Follow::SkipTo(theirs),
        _ => Follow::Stay,
    }
}

/// Why a consumer without progress on a topic does not start it.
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
         `handstamp progress reset {consumer} --topic {topic} --partition {partition} --to {offset}`"
    )]
    UnknownIds {
        consumer: &'a str,
        topic: &'a str,
        group: &'a str,
        example: &'a str,
        partition: i32,
        offset: i64,
    },
    /// It would apply again what the predecessor has applied.
    #[error(
        "a switch from group `{group}`, which has read this topic, is under way, but `{consumer}` has no claim in its \
         table: add one with `Predecessor::claim` or, if the handler is new, choose its start with \
         `handstamp progress reset {consumer} --topic {topic} --to-start` or `--to-end`"
    )]
    NoClaim { consumer: &'a str, topic: &'a str, group: &'a str },
    /// Its imported ids need not cover the whole topic.
    #[error(
        "`{consumer}` has imported another consumer's ids, but its group has no committed offsets, so it would apply \
         every older event whose id was not imported: give it that consumer's group with `.group(…)` or, if the ids \
         cover the whole topic, run `handstamp progress reset {consumer} --topic {topic} --to-start`"
    )]
    OnlyImported { consumer: &'a str, topic: &'a str },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide(next: i64, own: Option<i64>, theirs: Option<i64>) -> Follow {
        follow(NextOffset(next), own.map(NextOffset), theirs.map(NextOffset), NextOffset(100))
    }

    #[test]
    fn a_row_skips_what_the_predecessor_processed_during_a_rollback() {
        assert_eq!(decide(10, Some(8), Some(50)), Follow::SkipTo(NextOffset(50)));
        assert_eq!(decide(10, None, Some(100)), Follow::SkipTo(NextOffset(100)));
    }

    #[test]
    fn a_row_never_moves_back_or_out_of_the_log() {
        for theirs in [None, Some(5), Some(10), Some(101)] {
            assert_eq!(decide(10, Some(10), theirs), Follow::Stay, "{theirs:?}");
        }
    }

    #[test]
    fn a_row_that_went_back_skips_nothing() {
        assert_eq!(decide(10, Some(90), Some(50)), Follow::Distrust);
    }
}
