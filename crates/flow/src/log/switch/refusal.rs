//! What an operator reads when a switch halts.

use std::fmt;

/// A shell argument, in quotes if it needs them.
pub struct Word<'a>(pub &'a str);

impl fmt::Display for Word<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
            f.write_str(self.0)
        } else {
            write!(f, "'{}'", self.0.replace('\'', r"'\''"))
        }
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
        "the claim of `{consumer}` does not find some ids that group `{group}` processed last, such as {example}, so \
         both would apply such events: check that the statement and the handler's `key` give the row that the \
         predecessor writes. Only if it has pruned those ids, or did not apply their records, run \
         `handstamp progress adopt {consumer} --topic {topic} --group {}`",
        Word(group)
    )]
    UnknownIds { consumer: &'a str, topic: &'a str, group: &'a str, example: &'a str },
    /// The same, for a consumer that has read before. Its offsets are no remedy.
    #[error(
        "the claim of `{consumer}` is new or has changed, and does not find some ids that group `{group}` processed last, \
         such as {example}, so both would apply such events: deploy the earlier statement, or one that gives the row that \
         the predecessor writes. If that has pruned those ids, the topic resumes once it has applied a later event, or \
         `handstamp consumers end-switch {consumer}` has run"
    )]
    ChangedClaim { consumer: &'a str, group: &'a str, example: &'a str },
    /// The predecessor's offsets have expired, or its last records are deleted or filtered out.
    #[error(
        "the claim of `{consumer}` has changed, and group `{group}` has processed no recent record that could test it: \
         deploy the earlier statement or, if the predecessor has stopped, run `handstamp consumers end-switch {consumer}`"
    )]
    UntestedClaim { consumer: &'a str, group: &'a str },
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
         `handstamp progress adopt {consumer} --topic {topic} --group {}`. If it did not apply that record, \
         apply each of this partition's missing ids with \
         `handstamp progress reset {consumer} --topic {topic} --partition {partition} --to {next}`",
        Word(group)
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
        "group `{group}`, from which a switch has begun, has read this topic, but `{consumer}` has no claim in its \
         table: add one with `Predecessor::claim` or, if the handler is new, choose its start with \
         `handstamp progress reset {consumer} --topic {topic} --to-start` or `--to-end`"
    )]
    NoClaim { consumer: &'a str, topic: &'a str, group: &'a str },
    /// It would repeat the events whose ids were pruned, or miss those of the downtime.
    #[error(
        "`{consumer}` has imported another consumer's ids, but its group has no committed offsets, so it cannot start \
         where that consumer stopped: run `handstamp progress adopt {consumer} --topic {topic} --group GROUP` with that \
         consumer's group or, if the ids cover the whole topic, run `handstamp progress reset {consumer} --topic {topic} --to-start`"
    )]
    OnlyImported { consumer: &'a str, topic: &'a str },
}
