//! Converts fetched record batches to messages.

use std::sync::Arc;

use bytes::Bytes;
use handstamp_core::message::{Message, MessageBuilder};
use krafka::__private::protocol::{RecordBatch, ShareAcquiredRecords};
use krafka::{ConsumerRecord, KrafkaError, TimestampType};
use uuid::Uuid;

use crate::acknowledgement::Ranges;

/// Returns the acquired records of one partition, and adds the acquired offsets that have none to `gaps`.
///
/// A response has whole batches, so it can include records that other members hold. Acknowledging a gap archives the
/// offset, so an undecodable batch is an error.
pub(crate) fn decode(
    (topic, partition): (&Arc<str>, i32),
    mut batches: Bytes,
    mut acquired: Vec<ShareAcquiredRecords>,
    gaps: &mut Ranges,
) -> Result<Vec<ConsumerRecord>, KrafkaError> {
    acquired.sort_unstable_by_key(|range| range.first_offset);
    let Some(last) = acquired.last().map(|range| range.last_offset) else { return Ok(Vec::new()) };
    let (mut records, mut decoded_to) = (Vec::new(), -1);
    while decoded_to < last && !batches.is_empty() {
        let batch = RecordBatch::decode(&mut batches)?;
        decoded_to = batch.base_offset.saturating_add(batch.last_offset_delta.into());
        for mut record in unpack((topic, partition), batch) {
            let range = acquired.get(acquired.partition_point(|range| range.last_offset < record.offset));
            if let Some(range) = range.filter(|range| range.first_offset <= record.offset) {
                record.delivery_count = Some(range.delivery_count);
                records.push(record);
            }
        }
    }
    let mut offsets = records.iter().map(|record| record.offset).peekable();
    for range in &acquired {
        let mut next = range.first_offset;
        while let Some(offset) = offsets.next_if(|offset| *offset <= range.last_offset) {
            gaps.push(partition, next..=offset - 1);
            next = offset + 1;
        }
        gaps.push(partition, next..=range.last_offset);
    }
    Ok(records)
}

/// Returns the records of a batch. A transaction marker has none.
pub(crate) fn unpack(
    (topic, partition): (&Arc<str>, i32),
    batch: RecordBatch,
) -> impl Iterator<Item = ConsumerRecord> {
    let RecordBatch {
        base_offset,
        partition_leader_epoch,
        base_timestamp,
        max_timestamp,
        attributes,
        records,
        ..
    } = batch;
    let records = if attributes.is_control_batch { Vec::new() } else { records };
    records.into_iter().map(move |record| {
        let offset = base_offset.saturating_add(record.offset_delta.into());
        let mut converted =
            ConsumerRecord::new(Arc::clone(topic), partition, offset, record.key, record.value);
        converted.timestamp = if matches!(attributes.timestamp_type, TimestampType::LogAppendTime) {
            max_timestamp
        } else {
            base_timestamp.saturating_add(record.timestamp_delta)
        };
        converted.leader_epoch = Some(partition_leader_epoch);
        for header in record.headers {
            converted.headers.push((String::from_utf8_lossy(&header.key).into_owned(), header.value));
        }
        converted
    })
}

/// Returns the message. Its id includes the topic's id and the leader's epoch, because a recreated topic and a
/// truncated log reuse offsets.
pub(crate) fn message(record: &ConsumerRecord, topic_id: [u8; 16]) -> Message {
    let (topic_id, epoch) = (Uuid::from_bytes(topic_id).simple(), record.leader_epoch.unwrap_or_default());
    let id = format!("{topic_id}-{}-{}-{epoch}", record.partition, record.offset);
    let size = record.value.as_ref().map_or(0, Bytes::len);
    let mut message = MessageBuilder::with_capacity(size + 192).id(&id);
    if let Some(key) = &record.key {
        message = message.key(key);
    }
    if let Some(value) = &record.value {
        message = message.payload(value);
    }
    for (name, value) in &record.headers {
        message = match value {
            Some(value) => message.header(name, value),
            None => message.null_header(name),
        };
    }
    if record.timestamp >= 0 {
        message = message.timestamp(record.timestamp);
    }
    message.build()
}

#[cfg(test)]
mod tests {
    use krafka::__private::protocol::Record;

    use super::*;

    fn batch(offsets: &[i32]) -> Bytes {
        let mut batch = RecordBatch::new();
        for offset in offsets {
            let mut record = Record::new(None, Some(Bytes::from_static(b"value")));
            (record.offset_delta, batch.last_offset_delta) = (*offset, *offset);
            batch.records.push(record);
        }
        batch.encode().unwrap()
    }

    fn acquired(first_offset: i64, last_offset: i64) -> Vec<ShareAcquiredRecords> {
        vec![ShareAcquiredRecords { first_offset, last_offset, delivery_count: 1 }]
    }

    #[test]
    fn only_acquired_records_are_delivered_and_compacted_ones_are_gaps() {
        let (topic, mut gaps): (Arc<str>, _) = ("topic".into(), Ranges::default());
        let records = decode((&topic, 0), batch(&[0, 1, 4, 6]), acquired(1, 5), &mut gaps).unwrap();
        assert_eq!(records.iter().map(|record| record.offset).collect::<Vec<_>>(), [1, 4]);
        assert_eq!(gaps.0[&0], [2..=3, 5..=5]);
    }

    #[test]
    fn a_truncated_batch_is_no_gap() {
        let (topic, mut gaps): (Arc<str>, _) = ("topic".into(), Ranges::default());
        assert!(decode((&topic, 0), batch(&[0, 1]).slice(..40), acquired(0, 1), &mut gaps).is_err());
        assert_eq!(gaps, Ranges::default());
    }
}
