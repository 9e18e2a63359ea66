//! Blocking topic and offset requests for the CLI.

use std::collections::BTreeMap;
use std::fmt::Display;

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::Consumer as _;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{Offset, TopicPartitionList};
use uuid::Uuid;

use super::client::{Client, LookupClient, REQUEST_TIMEOUT};
use super::faults::explained;
use super::metadata::{self, cluster_id, lookup_client, missing, partitions};
use super::{Kafka, ffi};
use handstamp_core::partition::TrackedPartition;

/// A client that queries topics and one group's offsets.
pub struct Admin {
    kafka: Kafka,
    group: String,
    client: LookupClient,
}

/// A topic's identity and offset ranges, as reported by the brokers.
#[derive(Clone, Debug)]
pub struct TopicLog {
    /// The cluster's id.
    pub cluster: String,
    /// The topic id, or nil if the broker does not support topic ids.
    pub id: Uuid,
    /// Its partitions, in order.
    pub partitions: Vec<PartitionLog>,
}

/// The offset range `low..high` of a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionLog {
    /// The partition number.
    pub partition: i32,
    /// The first offset.
    pub low: i64,
    /// The end offset, one past the last record.
    pub high: i64,
}

impl TopicLog {
    /// Returns whether a progress row has this topic's cluster id and topic id.
    pub fn has_identity_of(&self, row: &TrackedPartition) -> bool {
        *row.cluster == *self.cluster && row.topic_id == self.id
    }

    /// Returns the partition with this number.
    pub fn partition(&self, partition: i32) -> Option<&PartitionLog> {
        self.partitions.iter().find(|log| log.partition == partition)
    }
}

impl Admin {
    pub fn new(kafka: &Kafka, group: &str) -> Result<Self, String> {
        kafka.check().map_err(|error| error.to_string())?;
        Ok(Self { kafka: kafka.clone(), group: group.to_owned(), client: lookup_client(kafka, Some(group))? })
    }

    /// Creates a client that sees past producers' open transactions, and does not wait for offsets that one has yet to commit.
    /// Another client's offsets may lie inside such a transaction.
    pub fn uncommitted(kafka: &Kafka, group: &str) -> Result<Self, String> {
        Self::new(&kafka.clone().property("isolation.level", "read_uncommitted"), group)
    }

    /// Describes a topic. Fails if it does not exist.
    pub fn topic(&self, topic: &str) -> Result<TopicLog, String> {
        self.find_topic(topic)?.ok_or_else(|| missing(&self.kafka, topic))
    }

    /// Describes a topic, or returns `None` if it does not exist.
    pub fn find_topic(&self, topic: &str) -> Result<Option<TopicLog>, String> {
        let Some(mut numbers) = partitions(&self.kafka, &self.client, topic)? else {
            return Ok(None);
        };
        numbers.sort_unstable();
        let failed = |what: &str, error: &dyn Display| {
            explained(&self.kafka, &[topic], &[], format!("cannot read {what} of topic `{topic}`: {error}"))
        };
        let cluster =
            cluster_id(&self.client, Some(topic)).map_err(|error| failed("the cluster id", &error))?;
        let ids = ffi::topic_ids(&self.client, &[topic], REQUEST_TIMEOUT)
            .map_err(|code| failed("the id", &code))?;
        let id = match ids.into_iter().next() {
            Some(id) => id.map_err(|code| failed("the id", &code))?,
            None => Uuid::nil(),
        };
        let partitions = numbers.into_iter().map(|partition| {
            let (low, high) = self
                .client
                .fetch_watermarks(topic, partition, REQUEST_TIMEOUT)
                .map_err(|error| failed("the offset range", &error))?;
            Ok(PartitionLog { partition, low, high })
        });
        Ok(Some(TopicLog { cluster, id, partitions: partitions.collect::<Result<_, String>>()? }))
    }

    /// Creates a topic unless it exists.
    pub async fn create_topic(&self, topic: &str, partitions: i32) -> Result<(), String> {
        let failed = |error: &dyn Display| {
            explained(&self.kafka, &[], &[], format!("cannot create topic `{topic}`: {error}"))
        };
        // This diagnoses connection failures, and an existing topic then needs no CREATE ACL.
        let metadata = metadata::fetch(&self.kafka, &self.client, Some(topic))?;
        if metadata.topics().iter().any(|found| found.name() == topic && found.error().is_none()) {
            return Ok(());
        }
        let client = Client::admin(&self.kafka).map_err(|error| failed(&error))?;
        let wanted = NewTopic::new(topic, partitions, TopicReplication::Fixed(-1));
        let options = AdminOptions::new()
            .request_timeout(Some(REQUEST_TIMEOUT * 2))
            .operation_timeout(Some(REQUEST_TIMEOUT));
        let created = client.create_topics([&wanted], &options).await.map_err(|error| failed(&error))?;
        match created.into_iter().next() {
            None | Some(Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists))) => Ok(()),
            Some(Err((_, code))) => Err(failed(&code)),
        }
    }

    /// Returns the group's committed offsets by partition, omitting partitions that have none.
    pub fn committed(&self, topic: &str, log: &TopicLog) -> Result<BTreeMap<i32, i64>, String> {
        self.committed_on(topic, log.partitions.iter().map(|log| log.partition))
    }

    /// Like [`Self::committed`], for these partitions.
    pub fn committed_on(
        &self,
        topic: &str,
        partitions: impl IntoIterator<Item = i32>,
    ) -> Result<BTreeMap<i32, i64>, String> {
        let failed = |error: &dyn Display| {
            format!("cannot read the offsets of group `{}` on topic `{topic}`: {error}", self.group)
        };
        let mut list = TopicPartitionList::new();
        for partition in partitions {
            list.add_partition(topic, partition);
        }
        let list = self.client.committed_offsets(list, REQUEST_TIMEOUT).map_err(|error| {
            // Without an ACL on the group, the client finds no coordinator and the request only times out.
            match metadata::drain_errors(&self.client) {
                Some(denial) => failed(&denial),
                None => explained(&self.kafka, &[], &[&self.group], failed(&error)),
            }
        })?;
        let mut committed = BTreeMap::new();
        for element in list.elements() {
            element.error().map_err(|error| failed(&error))?;
            if let Offset::Offset(offset) = element.offset() {
                committed.insert(element.partition(), offset);
            }
        }
        Ok(committed)
    }
}
