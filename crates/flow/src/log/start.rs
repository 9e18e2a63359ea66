//! Resolves a partition's start offset from Kafka's committed offset and the progress row.

use std::fmt;

use uuid::Uuid;

use crate::NextOffset;

/// Identifies the cluster and topic that offsets belong to. Ids that the broker does not report (an empty cluster id or
/// a nil topic id) are not compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: String,
    /// The topic's id, which changes when the topic is recreated.
    pub topic_id: Uuid,
}

/// A progress row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The offset below which every record is processed.
    pub next: NextOffset,
    /// The start offset that an operator set. It overrides a lower offset in Kafka.
    pub floor: NextOffset,
    /// The cluster and topic that these offsets belong to.
    pub identity: Identity,
}

/// A topic name and partition number, for messages to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
}

/// A handler's stored progress on a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress<'a> {
    /// The consumer's name.
    pub consumer: &'a str,
    /// Its progress row, if it has one.
    pub row: Option<Row>,
    /// Whether it has a row for another partition of the topic.
    pub known: bool,
    /// Where it starts if it has never run.
    pub first: First,
}

/// Where a new consumer starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum First {
    /// The start of the log.
    Beginning,
    /// The current end of the log.
    End,
}

/// A resolved start offset, with a note for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// Where reading starts. A handler without a row gets its row there.
    pub offset: StartOffset,
    /// What to log.
    pub note: Option<Note>,
}

/// A position in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartOffset {
    /// The start of the log.
    Beginning,
    /// This offset.
    At(NextOffset),
    /// The current end of the log.
    End,
}

impl StartOffset {
    /// Resolves the position in a log that spans `low..high`.
    #[must_use]
    pub fn within(self, low: i64, high: i64) -> i64 {
        match self {
            Self::Beginning => low,
            Self::End => high,
            Self::At(next) => next.0,
        }
    }
}

/// An observation about the start offset that the worker should log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Note {
    /// Kafka's offset is ahead of the progress row: it was moved manually, or the database is out of date.
    KafkaAhead {
        /// The partition.
        place: Place,
        /// The consumer that owns the progress row.
        consumer: String,
        /// Kafka's offset.
        committed: NextOffset,
        /// The progress row's offset.
        stored: NextOffset,
    },
    /// Kafka's offset is below the start offset that an operator set: it was moved back manually, or the worker has not
    /// committed since.
    KafkaBelowFloor {
        /// The partition.
        place: Place,
        /// The consumer that owns the progress row.
        consumer: String,
        /// Kafka's offset.
        committed: NextOffset,
        /// The start offset that the operator set.
        floor: NextOffset,
    },
    /// A partition that was added to a topic the consumer reads.
    NewPartition {
        /// The consumer.
        consumer: String,
    },
}

/// Why a partition does not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The topic id differs from the one in the progress row.
    #[error(
        "the topic was recreated: `{consumer}` has progress for topic id {stored}, but the current id is \
         {actual}; to read the new topic from its start, run \
         `handstamp progress reset {consumer} --topic {topic} --to-start`, or in development \
         `handstamp consumers start-over --all`"
    )]
    TopicRecreated {
        /// The topic.
        topic: String,
        /// The consumer that owns the progress row.
        consumer: String,
        /// The row's topic id.
        stored: Uuid,
        /// The current topic id.
        actual: Uuid,
    },
    /// The cluster id differs from the one in the progress row.
    #[error(
        "this is another Kafka cluster: `{consumer}` has progress for cluster `{stored}`, but the brokers \
         belong to `{actual}`; correct the bootstrap servers or, if the topic has moved here, run \
         `handstamp progress reset {consumer} --topic {topic} --to-start`"
    )]
    OtherCluster {
        /// The topic.
        topic: String,
        /// The consumer that owns the progress row.
        consumer: String,
        /// The row's cluster id.
        stored: String,
        /// The cluster id that the brokers report.
        actual: String,
    },
    /// Kafka has a committed offset, but the database has no progress row.
    #[error(
        "the group has committed offset {committed}, but the database has no progress for `{consumer}` on \
         this topic: this is the wrong database, it was restored, or the consumer ran without handstamp; \
         if a service with another database uses the group, give this one its own `.group_prefix(…)`; if the \
         consumer ran without handstamp, first import its ids with `handstamp consumers import`, or events \
         apply twice; then \
         run `handstamp progress adopt {consumer} --topic {topic}` to resume at {committed}, or \
         `handstamp progress reset {consumer} --topic {topic} --to-start` to read everything again; if a \
         development database was recreated, run `handstamp consumers start-over --all` instead"
    )]
    UnknownProgress {
        /// The topic.
        topic: String,
        /// The consumer.
        consumer: String,
        /// Kafka's offset.
        committed: NextOffset,
    },
}

/// Decides where a partition starts.
///
/// That is the lower of Kafka's offset and the progress row, but no less than an offset that an operator set.
///
/// # Errors
/// Returns a [`Refusal`] if starting could skip records or apply them to the wrong state. The partition then waits for
/// an operator.
pub fn decide(
    place: &Place,
    committed: Option<NextOffset>,
    actual: &Identity,
    Progress { consumer, row, known, first }: &Progress<'_>,
) -> Result<Start, Refusal> {
    if let Some(row) = row {
        check_identity(consumer, place, &row.identity, actual)?;
        return Ok(Start {
            offset: resume(committed, row),
            note: disagreement(consumer, place, committed, row),
        });
    }
    let consumer = (*consumer).to_owned();
    // A committed offset without a row comes from a consumer outside this database. The partition is then not new,
    // even if other partitions have rows.
    if let Some(committed) = committed {
        return Err(Refusal::UnknownProgress { topic: place.topic.clone(), consumer, committed });
    }
    let offset = if *known || *first == First::Beginning { StartOffset::Beginning } else { StartOffset::End };
    Ok(Start { offset, note: known.then_some(Note::NewPartition { consumer }) })
}

fn resume(committed: Option<NextOffset>, row: &Row) -> StartOffset {
    StartOffset::At(committed.map_or(row.next, |committed| committed.min(row.next)).max(row.floor))
}

fn check_identity(
    consumer: &str,
    place: &Place,
    stored: &Identity,
    actual: &Identity,
) -> Result<(), Refusal> {
    let is_reported = !stored.cluster.is_empty() && !actual.cluster.is_empty();
    if is_reported && stored.cluster != actual.cluster {
        return Err(Refusal::OtherCluster {
            topic: place.topic.clone(),
            consumer: consumer.to_owned(),
            stored: stored.cluster.clone(),
            actual: actual.cluster.clone(),
        });
    }
    let is_reported = !stored.topic_id.is_nil() && !actual.topic_id.is_nil();
    if is_reported && stored.topic_id != actual.topic_id {
        return Err(Refusal::TopicRecreated {
            topic: place.topic.clone(),
            consumer: consumer.to_owned(),
            stored: stored.topic_id,
            actual: actual.topic_id,
        });
    }
    Ok(())
}

fn disagreement(consumer: &str, place: &Place, committed: Option<NextOffset>, row: &Row) -> Option<Note> {
    let (place, consumer, committed) = (place.clone(), consumer.to_owned(), committed?);
    if committed > row.next {
        Some(Note::KafkaAhead { place, consumer, committed, stored: row.next })
    } else if committed < row.floor {
        Some(Note::KafkaBelowFloor { place, consumer, committed, floor: row.floor })
    } else {
        None
    }
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KafkaAhead { place: Place { topic, partition }, consumer, committed, stored } => write!(
                f,
                "Kafka's offset {committed} is ahead of `{consumer}`'s progress {stored} in the database: starting \
                 at {stored}. After a database failover or log truncation this needs no action. Only \
                 if the offset was moved forward to skip records, run `handstamp progress reset \
                 {consumer} --topic {topic} --partition {partition} --to {committed}` as well"
            ),
            Self::KafkaBelowFloor { place: Place { topic, partition }, consumer, committed, floor } => {
                write!(
                    f,
                    "Kafka's offset {committed} is below {floor}, the start offset that an operator set for \
                     `{consumer}`: starting there; if the offset was moved back to read records again, run \
                     `handstamp progress reset {consumer} --topic {topic} --partition {partition} --to \
                     {committed}`"
                )
            }
            Self::NewPartition { consumer } => {
                write!(f, "`{consumer}` has not read this partition before: starting at the earliest offset")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Uuid = Uuid::from_u128(1);
    const ELSEWHERE: Uuid = Uuid::from_u128(2);

    fn identity(cluster: &str, topic_id: Uuid) -> Identity {
        Identity { cluster: cluster.to_owned(), topic_id }
    }

    fn row(next: i64) -> Progress<'static> {
        let row = Row { next: NextOffset(next), floor: NextOffset(0), identity: identity("c", HERE) };
        Progress { consumer: "credit", row: Some(row), known: true, first: First::Beginning }
    }

    /// Returns the progress that `progress reset --to` leaves.
    fn reset(next: i64) -> Progress<'static> {
        let row = Row { next: NextOffset(next), floor: NextOffset(next), identity: identity("c", HERE) };
        Progress { row: Some(row), ..self::row(next) }
    }

    fn place() -> Place {
        Place { topic: "deposits".into(), partition: 3 }
    }

    fn no_row(known: bool, first: First) -> Progress<'static> {
        Progress { consumer: "audit", row: None, known, first }
    }

    fn start(committed: Option<i64>, progress: &Progress<'_>) -> Result<Start, Refusal> {
        decide(&place(), committed.map(NextOffset), &identity("c", HERE), progress)
    }

    fn offset(committed: Option<i64>, progress: &Progress<'_>) -> StartOffset {
        start(committed, progress).unwrap().offset
    }

    fn at(next: i64) -> StartOffset {
        StartOffset::At(NextOffset(next))
    }

    #[test]
    fn offset_and_row_start_at_the_lower() {
        assert_eq!(offset(Some(40), &row(50)), at(40));
        assert_eq!(offset(Some(60), &row(50)), at(50));
    }

    #[test]
    fn offset_moved_forward_manually_is_noted_and_the_row_wins() {
        let start = start(Some(60), &row(50)).unwrap();
        assert_eq!(start.offset, at(50));
        let note = start.note.unwrap().to_string();
        assert!(
            note.contains("starting at 50")
                && note.contains("`handstamp progress reset credit --topic deposits --partition 3 --to 60`"),
            "{note}"
        );
    }

    #[test]
    fn reset_wins_over_a_lower_offset_and_that_is_noted() {
        let start = start(Some(40), &reset(50)).unwrap();
        assert_eq!(start.offset, at(50));
        let note = start.note.unwrap().to_string();
        assert!(note.contains("Kafka's offset 40 is below 50"), "{note}");
    }

    #[test]
    fn reset_back_wins_over_a_higher_offset() {
        assert_eq!(offset(Some(40), &reset(0)), at(0));
    }

    #[test]
    fn row_without_an_offset_starts_at_the_row() {
        assert_eq!(start(None, &row(50)).unwrap(), Start { offset: at(50), note: None });
    }

    #[test]
    fn added_partition_of_a_known_topic_starts_at_the_start_of_the_log() {
        let start = start(None, &no_row(true, First::End)).unwrap();
        assert_eq!(start.offset, StartOffset::Beginning);
        assert_eq!(start.note, Some(Note::NewPartition { consumer: "audit".into() }));
    }

    #[test]
    fn foreign_offset_is_refused_even_if_other_partitions_have_rows() {
        let refusal = start(Some(7), &no_row(true, First::Beginning)).unwrap_err();
        std::assert_matches!(refusal, Refusal::UnknownProgress { committed: NextOffset(7), .. }, "{refusal}");
    }

    #[test]
    fn new_consumer_follows_start_at() {
        assert_eq!(offset(None, &no_row(false, First::Beginning)), StartOffset::Beginning);
        assert_eq!(offset(None, &no_row(false, First::End)), StartOffset::End);
    }

    #[test]
    fn offset_without_any_progress_is_refused_with_both_remedies() {
        let refusal = start(Some(7), &no_row(false, First::Beginning)).unwrap_err();
        let text = refusal.to_string();
        assert!(text.contains("`handstamp progress adopt audit --topic deposits`"), "{text}");
        assert!(text.contains("`handstamp progress reset audit --topic deposits --to-start`"), "{text}");
    }

    #[test]
    fn recreated_topic_is_refused_with_both_ids() {
        let refusal = decide(&place(), None, &identity("c", ELSEWHERE), &row(5)).unwrap_err();
        std::assert_matches!(refusal, Refusal::TopicRecreated { stored: HERE, actual: ELSEWHERE, .. });
    }

    #[test]
    fn other_cluster_is_refused_before_its_topic_ids_are_compared() {
        let refusal = decide(&place(), None, &identity("d", ELSEWHERE), &row(5)).unwrap_err();
        std::assert_matches!(refusal, Refusal::OtherCluster { .. });
    }

    #[test]
    fn unreported_ids_are_not_compared() {
        assert!(decide(&place(), None, &identity("", Uuid::nil()), &row(5)).is_ok());
    }
}
