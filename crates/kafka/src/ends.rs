//! Fetches end offsets, from which sweeps determine when a consumer last caught up.

use std::collections::BTreeMap;
use std::fmt::Display;

use rdkafka::consumer::Consumer as _;
use uuid::Uuid;

use super::client::{LookupClient, REQUEST_TIMEOUT};
use super::faults::explained;
use super::metadata::{cluster_id, lookup_client, partitions};
use super::{Kafka, ffi};
use handstamp_core::partition::TrackedPartition;
use handstamp_core::partition::{EndOffsets, LogEnd};

/// Fetches the end offsets of `rows`, and finds any other partitions in their topics and the topics in `subscribed`. This
/// blocks, and joins no group.
pub fn ends(kafka: &Kafka, rows: &[TrackedPartition], subscribed: &[String]) -> EndOffsets {
    let mut found = EndOffsets::default();
    let mut topics: BTreeMap<&str, Vec<&TrackedPartition>> =
        subscribed.iter().map(|topic| (topic.as_str(), Vec::new())).collect();
    for partition in rows {
        topics.entry(&*partition.topic).or_default().push(partition);
    }
    let client = match uncommitted_client(kafka) {
        Ok(client) => client,
        Err(error) => return EndOffsets { error: Some(error), ..found },
    };
    for (topic, rows) in topics {
        match topic_ends(kafka, &client, topic, &rows, found.error.is_none()) {
            Ok(Some(TopicEnds { tracked, untracked })) => {
                found.tracked.extend(tracked);
                found.untracked.extend(untracked);
            }
            Ok(None) => {
                found.missing.insert(topic.to_string());
            }
            Err(error) => {
                found.error.get_or_insert(error);
            }
        }
    }
    found
}

/// Creates a client that sees past open transactions. With `read_committed`, the log appears to end at the first open
/// transaction, so the records after it would count as processed.
pub(super) fn uncommitted_client(kafka: &Kafka) -> Result<LookupClient, String> {
    lookup_client(&kafka.clone().property("isolation.level", "read_uncommitted"), None)
}

/// The part of `EndOffsets` for one topic.
struct TopicEnds {
    tracked: Vec<LogEnd>,
    untracked: Vec<TrackedPartition>,
}

/// Fetches one topic's end offsets. Returns `None` if the topic does not exist.
fn topic_ends(
    kafka: &Kafka,
    client: &LookupClient,
    topic: &str,
    rows: &[&TrackedPartition],
    diagnoses: bool,
) -> Result<Option<TopicEnds>, String> {
    let Some(numbers) = partitions(kafka, client, topic)? else { return Ok(None) };
    let failed = |what: &str, error: &dyn Display| {
        let text = format!("cannot read {what} of topic `{topic}`: {error}");
        if diagnoses { explained(kafka, &[topic], &[], text) } else { text }
    };
    let cluster = cluster_id(client, Some(topic)).map_err(|error| failed("the cluster id", &error))?;
    let ids = ffi::topic_ids(client, &[topic], REQUEST_TIMEOUT).map_err(|code| failed("the id", &code))?;
    let id = ids.into_iter().next().unwrap_or(Ok(Uuid::nil())).map_err(|code| failed("the id", &code))?;
    let is_same_log = |row: &&&TrackedPartition| {
        *row.cluster == *cluster && row.topic_id == id && numbers.contains(&row.partition)
    };
    let end = |row: &&TrackedPartition| {
        let (_, end) = client
            .fetch_watermarks(topic, row.partition, REQUEST_TIMEOUT)
            .map_err(|error| failed(&format!("the end offset of partition {}", row.partition), &error))?;
        Ok(LogEnd { partition: (*row).clone(), end })
    };
    let tracked = rows.iter().filter(is_same_log).map(end).collect::<Result<_, String>>()?;
    // A row from another topic of the same name never advances its mark, so it already holds back the cutoff.
    let without_row = numbers.iter().filter(|number| !rows.iter().any(|row| row.partition == **number));
    let untracked = without_row.map(|number| TrackedPartition {
        topic: topic.into(),
        partition: *number,
        cluster: cluster.as_str().into(),
        topic_id: id,
        incarnation: 1,
    });
    Ok(Some(TopicEnds { untracked: untracked.collect(), tracked }))
}
