//! Reads the times of a topic's records after a run, so that no reader competes with the measured process.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use handstamp_tests::{TestTopic, kafka_brokers, unique};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::KafkaError;
use rdkafka::message::Headers as _;
use rdkafka::{ClientConfig, Message as _, Offset, TopicPartitionList};
use tokio::task::block_in_place;

use super::feed::PARTITIONS;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A record's payload and timestamp.
pub struct TimedRecord {
    pub payload: Vec<u8>,
    /// The time since 1970, in whole milliseconds.
    pub at: Duration,
}

/// Creates a topic whose timestamps are the times at which the broker appended its records.
pub async fn output_topic() -> TestTopic {
    TestTopic::with(PARTITIONS, &[("message.timestamp.type", "LogAppendTime")]).await
}

/// Reads a whole topic. Fails unless `event_id` is each record's only header, because variants must send the same.
pub fn read(topic: &str) -> Result<Vec<TimedRecord>> {
    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", kafka_brokers())
        .set("group.id", unique("reader"))
        .set("enable.auto.commit", "false")
        .set("enable.partition.eof", "true")
        .set("fetch.wait.max.ms", "10")
        .set("fetch.queue.backoff.ms", "10")
        .create()?;
    let mut partitions = TopicPartitionList::new();
    for partition in 0..PARTITIONS {
        partitions.add_partition_offset(topic, partition, Offset::Beginning)?;
    }
    consumer.assign(&partitions)?;
    block_in_place(|| read_to_end(&consumer))
}

fn read_to_end(consumer: &BaseConsumer) -> Result<Vec<TimedRecord>> {
    let (mut records, mut unfinished) = (Vec::new(), PARTITIONS);
    let mut progressed = Instant::now();
    while unfinished > 0 {
        match consumer.poll(Duration::from_millis(100)) {
            None => ensure!(progressed.elapsed() < READ_TIMEOUT, "Kafka sent no record for {READ_TIMEOUT:?}"),
            Some(Err(KafkaError::PartitionEOF(_))) => unfinished -= 1,
            Some(message) => {
                let message = message?;
                let headers = message.headers().context("a record has no headers")?;
                ensure!(
                    headers.iter().map(|header| header.key).eq(["event_id"]),
                    "a record has other headers"
                );
                let millis = message.timestamp().to_millis().context("a record has no timestamp")?;
                let payload = message.payload().unwrap_or_default().to_vec();
                records.push(TimedRecord { payload, at: Duration::from_millis(millis.unsigned_abs()) });
                progressed = Instant::now();
            }
        }
    }
    Ok(records)
}
