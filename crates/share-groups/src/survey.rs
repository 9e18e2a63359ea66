//! Adds to a snapshot what only the partitions' logs can tell.

use std::sync::Mutex;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use handstamp_core::sync::lock;
use krafka::__private::kafka_metadata;
use krafka::KrafkaError;
use krafka::admin::{OffsetForLeaderEpochOptions, TopicPartition};
use tracing::debug;

use crate::audit::Audit;
use crate::client::{Client, REQUEST_TIMEOUT};
use crate::error::unanswered;
use crate::offsets::{PartitionOffsets, Snapshot};
use crate::reread;
use crate::settings::Settings;

/// Each request can return a whole batch.
const MAX_CONCURRENT: usize = 8;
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
        requests.push(survey_partition(topic, settings, audit, (partition, offsets)));
    }
    stream::iter(requests).buffer_unordered(MAX_CONCURRENT).try_collect().await
}

async fn survey_partition(
    topic @ (client, _): (&Client, [u8; 16]),
    settings: &Settings,
    audit: &Mutex<Audit>,
    (partition, offsets): (i32, &mut PartitionOffsets),
) -> Result<(), KrafkaError> {
    let known_epoch = lock(audit).leader_epoch(partition);
    if let Some(epoch) = known_epoch.filter(|epoch| *epoch < offsets.leader_epoch) {
        let key = TopicPartition::new(&*client.topic, partition);
        let (admin, options) = (client.cluster.admin(), OffsetForLeaderEpochOptions::default());
        let mut ends =
            admin.offset_for_leader_epoch([(key.clone(), epoch)], options.timeout(REQUEST_TIMEOUT)).await?;
        let end = ends.remove(&key).ok_or_else(|| unanswered("a partition"))??.end_offset;
        offsets.diverged_at = Some(if end < 0 { offsets.log_end } else { end });
    }
    // Kafka 4.3 archives aborted records without moving the start offset or reducing the lag.
    let has_stopped = lock(audit).has_stopped(partition);
    let next = offsets.progress().map(|next| next.max(offsets.log_start));
    if let Some(next) = next.filter(|next| has_stopped && offsets.stable_end - next >= settings.max_in_flight)
    {
        offsets.is_aborted =
            reread::read(topic, (partition, next..next + ABORTED_RUN), 1).await?.0.is_empty();
    }
    let known_reach = lock(audit).reach(partition).filter(|_| offsets.diverged_at.is_none());
    let reach = offsets.completed() + settings.reach;
    if offsets.start.is_none() || settings.has_gaps || reach >= offsets.log_end {
        return Ok(());
    }
    // The broker keeps the rest of a batch in flight, however large it is. Finding its end downloads it.
    let batch_end = match known_reach.filter(|known| *known > reach) {
        Some(known) => Ok(known),
        None => reread::batch_end(topic, (partition, reach)).await,
    };
    match batch_end {
        Ok(end) => offsets.reach = end.min(offsets.log_end),
        Err(error) => {
            debug!(partition, %error, "failed to find the end of a batch; using the end of the log");
        }
    }
    Ok(())
}
