//! Reads a topic for the CLI, without joining a group or committing an offset.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaError;
use rdkafka::message::Message as _;
use rdkafka::{Offset, TopicPartitionList};
use uuid::Uuid;

use super::client::{Client, LookupClient, REQUEST_TIMEOUT};
use super::diagnostics::Diagnostics;
use super::faults::explained;
use super::{Kafka, TopicLog, convert};
use handstamp_core::message::Message;

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// A blocking iterator over a topic's records, up to the end offsets that it had when it was described.
pub struct Records {
    kafka: Kafka,
    client: LookupClient,
    topic: Arc<str>,
    topic_id: Uuid,
    /// The end offset of each partition that has records left.
    ends: BTreeMap<i32, i64>,
    /// The partitions that may have had earlier records within the requested time, which Kafka has deleted.
    pub truncated: Vec<i32>,
}

impl Records {
    /// Starts each partition at its first record that is no older than these Unix milliseconds.
    pub fn open(kafka: &Kafka, group: &str, topic: &str, log: &TopicLog, since: i64) -> Result<Self, String> {
        let failed = |error: &dyn Display| unread(kafka, topic, error);
        let mut config = kafka.consumer(group);
        config.set("enable.partition.eof", "true");
        let client: LookupClient =
            Client::new(kafka, &config, Diagnostics::default()).map_err(|error| failed(&error))?;
        let mut times = TopicPartitionList::new();
        for range in &log.partitions {
            times
                .add_partition_offset(topic, range.partition, Offset::Offset(since.max(0)))
                .map_err(|error| failed(&error))?;
        }
        let found = client.offsets_for_times(times, REQUEST_TIMEOUT).map_err(|error| failed(&error))?;
        let (mut starts, mut ends, mut truncated) = (TopicPartitionList::new(), BTreeMap::new(), Vec::new());
        for element in found.elements() {
            element.error().map_err(|error| failed(&error))?;
            let Some(range) = log.partition(element.partition()) else { continue };
            let start = if let Offset::Offset(offset) = element.offset() { offset } else { range.high };
            truncated.extend((range.low > 0 && start <= range.low).then_some(range.partition));
            if start < range.high {
                starts
                    .add_partition_offset(topic, range.partition, Offset::Offset(start))
                    .map_err(|error| failed(&error))?;
                ends.insert(range.partition, range.high);
            }
        }
        client.assign(&starts).map_err(|error| failed(&error))?;
        Ok(Self { kafka: kafka.clone(), client, topic: topic.into(), topic_id: log.id, ends, truncated })
    }
}

impl Iterator for Records {
    type Item = Result<Message, String>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.ends.is_empty() {
            let error = match self.client.poll(FETCH_TIMEOUT) {
                Some(Ok(record))
                    if self.ends.get(&record.partition()).is_some_and(|end| record.offset() < *end) =>
                {
                    return Some(Ok(convert::message(&record, &self.topic, self.topic_id)));
                }
                Some(Ok(record)) => {
                    self.ends.remove(&record.partition());
                    continue;
                }
                Some(Err(KafkaError::PartitionEOF(partition))) => {
                    self.ends.remove(&partition);
                    continue;
                }
                Some(Err(error)) => error.to_string(),
                None => format!("no record arrived within {} s", FETCH_TIMEOUT.as_secs()),
            };
            self.ends.clear();
            return Some(Err(unread(&self.kafka, &self.topic, &error)));
        }
        None
    }
}

fn unread(kafka: &Kafka, topic: &str, error: &dyn Display) -> String {
    explained(kafka, &[topic], &[], format!("cannot read topic `{topic}`: {error}"))
}
