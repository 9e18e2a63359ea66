//! Describes brokers, topics and groups for `doctor`.

use std::collections::BTreeMap;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, ResourceSpecifier};
use rdkafka::error::RDKafkaErrorCode;

use super::client::{Client, LookupClient, REQUEST_TIMEOUT};
use super::diagnostics::Diagnostics;
use super::faults::explained;
use super::metadata::{fetch, lookup_client, unauthorized};
use super::settings::settings;
use super::{Kafka, LookupError, ffi};

pub struct MetadataClient {
    kafka: Kafka,
    client: LookupClient,
    admin: Client<AdminClient<Diagnostics>>,
}

impl MetadataClient {
    pub fn new(kafka: &Kafka) -> Result<Self, String> {
        kafka.check().map_err(|error| error.to_string())?;
        let admin = Client::admin(kafka).map_err(|error| error.to_string())?;
        Ok(Self { kafka: kafka.clone(), client: lookup_client(kafka, None)?, admin })
    }

    /// Returns the text of a failed request's error about a group, followed by the cluster's faults.
    pub fn explain(&self, group: &str, error: &LookupError) -> String {
        explained(&self.kafka, &[], &[group], error)
    }

    /// The ids of the brokers.
    pub fn brokers(&self) -> Result<Vec<i32>, String> {
        let metadata = fetch(&self.kafka, &self.client, None)?;
        Ok(metadata.brokers().iter().map(rdkafka::metadata::MetadataBroker::id).collect())
    }

    /// Returns a topic's partition count and lowest replica count, or `None` if it does not exist.
    pub fn size(&self, topic: &str) -> Result<Option<(usize, usize)>, String> {
        // A consumer's metadata request does not auto-create the topic.
        let metadata = fetch(&self.kafka, &self.client, Some(topic))?;
        let mut errors =
            metadata.topics().iter().filter_map(|found| found.error().map(RDKafkaErrorCode::from));
        if errors.any(|code| code == RDKafkaErrorCode::TopicAuthorizationFailed) {
            return Err(unauthorized(topic));
        }
        let found = metadata.topics().iter().find(|found| found.name() == topic && found.error().is_none());
        let partitions = found.map_or(&[][..], |found| found.partitions());
        let replication = partitions.iter().map(|partition| partition.replicas().len()).min();
        Ok(replication.map(|replication| (partitions.len(), replication)))
    }

    /// The settings of a broker.
    pub async fn broker_settings(&self, id: i32) -> Result<BTreeMap<String, String>, String> {
        settings(&self.admin, ResourceSpecifier::Broker(id)).await
    }

    /// Returns a topic's settings, including those inherited from the brokers.
    pub async fn topic_settings(&self, topic: &str) -> Result<BTreeMap<String, String>, String> {
        settings(&self.admin, ResourceSpecifier::Topic(topic)).await
    }

    /// Returns a group's state and member count, or `None` if it does not exist.
    pub fn group(&self, group: &str) -> Result<Option<(String, usize)>, String> {
        match ffi::describe_group(&self.client, group, REQUEST_TIMEOUT) {
            Ok(found) => Ok(Some(found).filter(|(state, _)| state != "Dead")),
            Err(RDKafkaErrorCode::GroupIdNotFound) => Ok(None),
            Err(code) => Err(code.to_string()),
        }
    }

    /// Returns whether a group's members have a partition of one of these topics, or are rebalancing and may get one.
    pub fn may_read(&self, group: &str, topics: &[String]) -> Result<bool, LookupError> {
        match ffi::group_assignment(&self.client, group, REQUEST_TIMEOUT) {
            Ok(Some(partitions)) => Ok(partitions.iter().any(|(topic, _)| topics.contains(topic))),
            Ok(None) => Ok(true),
            Err(RDKafkaErrorCode::GroupIdNotFound) => Ok(false),
            Err(code) => Err(LookupError::Code { what: "describe the group", code }),
        }
    }
}

/// The features built into librdkafka, separated by commas.
pub fn features() -> String {
    let built = ClientConfig::new().create_native_config();
    built.and_then(|config| config.get("builtin.features")).unwrap_or_default()
}
