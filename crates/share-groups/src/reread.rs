//! Reads records from the topic directly, whatever the share group thinks of them.

use std::ops::Range;
use std::time::Duration;

use krafka::consumer::{AutoOffsetReset, Consumer, IsolationLevel};
use krafka::{ConsumerRecord, KrafkaError};

use crate::client::Client;

const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// What exceeds the worker's room is fetched again. The broker returns a larger batch whole.
const MAX_BYTES: i32 = 256 << 10;

/// Returns up to `room` of the first records in `offsets`, and the offset at which to continue.
pub(crate) async fn read(
    client: &Client,
    (partition, offsets): (i32, Range<i64>),
    room: usize,
    reads_committed: bool,
) -> Result<(Vec<ConsumerRecord>, i64), KrafkaError> {
    let isolation =
        if reads_committed { IsolationLevel::ReadCommitted } else { IsolationLevel::ReadUncommitted };
    let builder = client
        .cluster
        .consumer_without_group()
        .enable_auto_commit(false)
        .auto_offset_reset(AutoOffsetReset::None)
        .isolation_level(isolation)
        .max_poll_records(room.try_into().unwrap_or(i32::MAX))
        .max_partition_fetch_bytes(MAX_BYTES)
        .metrics_push(false);
    let consumer = builder.build().await?;
    let polled = poll(&consumer, &client.topic, partition, offsets.start).await;
    let _nothing_to_commit = consumer.close().await;
    let (mut records, next) = polled?;
    records.retain(|record| offsets.contains(&record.offset));
    if next <= offsets.start {
        return Err(KrafkaError::timeout("fetching records"));
    }
    Ok((records, next.min(offsets.end)))
}

async fn poll(
    consumer: &Consumer,
    topic: &str,
    partition: i32,
    offset: i64,
) -> Result<(Vec<ConsumerRecord>, i64), KrafkaError> {
    consumer.assign(topic, vec![partition]).await?;
    consumer.seek(topic, partition, offset).await?;
    let records = consumer.poll(POLL_TIMEOUT).await?;
    let next = match records.last() {
        Some(last) => last.offset + 1,
        // The consumer moves past transaction markers and aborted records without returning any.
        None => consumer.position(topic, partition).await.unwrap_or(offset),
    };
    Ok((records, next))
}
