//! Adds to a snapshot what only the partitions' logs can tell.

use std::sync::Mutex;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use krafka::__private::kafka_metadata;
use krafka::KrafkaError;
use krafka::admin::{OffsetForLeaderEpochOptions, TopicPartition};

use crate::audit::Audit;
use crate::client::{Client, REQUEST_TIMEOUT};
use crate::error::unanswered;
use crate::offsets::{PartitionOffsets, Snapshot};
use crate::settings::Settings;
use crate::{lock, reread};

/// Each request can return a whole batch.
const MAX_CONCURRENT: usize = 8;
/// How many times the limit of records in flight a lost delivery can be ahead of the persisted start offset, apart from
/// the rest of its batch. Losing it persists the start offset, so one would do. The others are a margin.
const IN_FLIGHT_FACTOR: i64 = 3;
/// How many aborted offsets in a row suggest that a partition is blocked. A false alarm causes only duplicates.
const ABORTED_RUN: i64 = 100;

pub(crate) async fn survey(
    client: &Client,
    settings: &Settings,
    audit: &Mutex<Audit>,
    snapshot: &mut Snapshot,
) -> Result<(), KrafkaError> {
    let (topic, mut requests) = ((client, snapshot.topic_id), Vec::new());
    // `reread` takes the leaders from this cache.
    kafka_metadata(&client.cluster).force_refresh(Some(&[&*client.topic])).await?;
    for (&partition, offsets) in &mut snapshot.partitions {
        let leader_epoch = lock(audit).leader_epoch(partition);
        requests.push(survey_partition(topic, settings, (partition, leader_epoch), offsets));
    }
    stream::iter(requests).buffer_unordered(MAX_CONCURRENT).try_collect().await
}

async fn survey_partition(
    topic @ (client, _): (&Client, [u8; 16]),
    settings: &Settings,
    (partition, known_epoch): (i32, Option<i32>),
    offsets: &mut PartitionOffsets,
) -> Result<(), KrafkaError> {
    if let Some(epoch) = known_epoch.filter(|epoch| *epoch < offsets.leader_epoch) {
        let key = TopicPartition::new(&*client.topic, partition);
        let (admin, options) = (client.cluster.admin(), OffsetForLeaderEpochOptions::default());
        let mut ends =
            admin.offset_for_leader_epoch([(key.clone(), epoch)], options.timeout(REQUEST_TIMEOUT)).await?;
        let end = ends.remove(&key).ok_or_else(|| unanswered("a partition"))??.end_offset;
        offsets.diverged_at = Some(if end < 0 { offsets.log_end } else { end });
    }
    // The broker keeps the rest of a batch in flight, however large it is.
    let reach = offsets.completed() + IN_FLIGHT_FACTOR * settings.max_in_flight;
    if offsets.start.is_some() && !settings.has_gaps && reach < offsets.log_end {
        offsets.reach = reread::batch_end(topic, (partition, reach)).await?.min(offsets.log_end);
    }
    // Kafka 4.3 archives aborted records without moving the start offset, and stops when they fill its window.
    let next = offsets.progress().map(|next| next.max(offsets.log_start));
    if let Some(next) = next.filter(|next| offsets.stable_end - next >= settings.max_in_flight)
        && settings.reads_committed
    {
        offsets.is_blocked =
            reread::read(topic, (partition, next..next + ABORTED_RUN), 1, true).await?.0.is_empty();
    }
    Ok(())
}
