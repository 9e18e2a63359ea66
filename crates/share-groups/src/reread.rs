//! Reads records from the topic directly, whatever their state in the share group.
//!
//! krafka's consumer would give a record of a `LogAppendTime` topic another timestamp than the group's delivery has.

use std::collections::BTreeSet;
use std::ops::Range;

use krafka::__private::protocol::{
    ApiKey, FetchPartitionRequest, FetchPartitionResponse, FetchRequest, FetchResponse, FetchTopicRequest,
    RecordBatch, RecordBatchHeader, VersionedDecode, VersionedEncode,
};
use krafka::__private::{kafka_metadata, kafka_pool};
use krafka::{ConsumerRecord, KrafkaError};

use crate::client::Client;
use crate::error::{check, unanswered};
use crate::records;

/// The first version of `Fetch` with topic ids, which tell a recreated topic from the old one.
const VERSION: i16 = 13;
/// What exceeds the worker's room is fetched again. The broker returns a larger batch whole.
const MAX_BYTES: i32 = 256 << 10;

/// Returns up to `room` of the first records in `offsets`, and the offset at which to continue.
pub(crate) async fn read(
    (client, topic_id): (&Client, [u8; 16]),
    (partition, offsets): (i32, Range<i64>),
    room: usize,
) -> Result<(Vec<ConsumerRecord>, i64), KrafkaError> {
    let response = fetch((client, topic_id), (partition, offsets.start), MAX_BYTES, true).await?;
    let (mut batches, mut aborts) = (response.records.unwrap_or_default(), response.aborted_transactions);
    aborts.sort_unstable_by_key(|transaction| transaction.first_offset);
    let (mut aborts, mut aborting) = (aborts.into_iter().peekable(), BTreeSet::new());
    let (mut records, mut next) = (Vec::new(), offsets.start);
    // The broker can cut the last batch short.
    while next < offsets.end
        && records.len() < room
        && batches.len() >= RecordBatchHeader::SIZE
        && batches.len() >= RecordBatchHeader::peek(&batches)?.total_size()
    {
        let batch = RecordBatch::decode(&mut batches)?;
        next = batch.base_offset.saturating_add(i64::from(batch.last_offset_delta) + 1);
        while let Some(transaction) = aborts.next_if(|transaction| transaction.first_offset < next) {
            aborting.insert(transaction.producer_id);
        }
        if batch.attributes.is_control_batch {
            aborting.remove(&batch.producer_id);
        } else if !(batch.attributes.is_transactional && aborting.contains(&batch.producer_id)) {
            let unpacked = records::unpack((&client.topic, partition), batch);
            records.extend(unpacked.filter(|record| offsets.contains(&record.offset)));
        }
    }
    if next <= offsets.start {
        return Err(unanswered("the records"));
    }
    next = records.get(room).map_or(next.min(offsets.end), |first_left| first_left.offset);
    records.truncate(room);
    Ok((records, next))
}

/// Returns the offset after the batch that contains `offset`.
pub(crate) async fn batch_end(topic: (&Client, [u8; 16]), position: (i32, i64)) -> Result<i64, KrafkaError> {
    let batch = fetch(topic, position, 1, false).await?.records.unwrap_or_default();
    Ok(RecordBatchHeader::peek(&batch)?.last_offset() + 1)
}

async fn fetch(
    (client, topic_id): (&Client, [u8; 16]),
    (partition, offset): (i32, i64),
    max_bytes: i32,
    reads_committed: bool,
) -> Result<FetchPartitionResponse, KrafkaError> {
    let (cluster, name) = (&client.cluster, &client.topic);
    let metadata = kafka_metadata(cluster);
    let leader = metadata.leader(name, partition).and_then(|id| metadata.broker(id));
    let leader = leader.ok_or_else(|| unanswered("a partition's leader"))?;
    let connection = kafka_pool(cluster).get_connection_by_id(leader.id(), leader.address()).await?;

    let mut position = FetchPartitionRequest::default();
    (position.partition, position.fetch_offset, position.partition_max_bytes) =
        (partition, offset, max_bytes);
    let mut topic = FetchTopicRequest::default();
    (topic.topic_id, topic.partitions) = (Some(topic_id), vec![position]);
    let mut request = FetchRequest::default();
    (request.max_bytes, request.isolation_level, request.topics) =
        (max_bytes, reads_committed.into(), vec![topic]);
    let mut body = connection
        .send_request(ApiKey::Fetch, VERSION, |buffer| request.encode_versioned(VERSION, buffer))
        .await?;

    let response = FetchResponse::decode_versioned(VERSION, &mut body)?;
    connection.notify_throttle(response.throttle_time_ms);
    check(response.error_code, None)?;
    let mut partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
    let partition = partitions.next().ok_or_else(|| unanswered("the partition"))?;
    check(partition.error_code, None)?;
    Ok(partition)
}
