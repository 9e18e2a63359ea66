//! Tells a client that has stopped working from a cluster that has.

use std::collections::BTreeMap;

use rdkafka::consumer::Consumer as _;
use rdkafka::error::KafkaResult;

use super::broker::{Broker, LookupError};
use super::client::{LookupClient, REQUEST_TIMEOUT};
use super::metadata::lookup_client;
use super::{Kafka, Topics, spawn_detached};

/// How many requests must go unanswered. Together they outlast librdkafka's delay before it reconnects.
const REQUESTS: usize = 3;

impl Broker {
    /// Returns whether the client gets no answer, although a new one gets answers from every leader of its topics.
    pub async fn is_wedged(&self, kafka: &Kafka) -> bool {
        for _ in 0..REQUESTS {
            let (kafka, topics) = (kafka.clone(), self.topics.clone());
            let ask = move || lookup_client(&kafka, None).is_ok_and(|new| ask_leaders(&new, &topics).is_ok());
            if !spawn_detached(ask).await.unwrap_or(false)
                || !self.topic_ids().await.as_ref().is_err_and(LookupError::is_unanswered)
            {
                return false;
            }
        }
        true
    }
}

fn ask_leaders(client: &LookupClient, topics: &Topics) -> KafkaResult<()> {
    let mut leaders = BTreeMap::new();
    for name in topics.names() {
        let metadata = client.fetch_metadata(Some(name), REQUEST_TIMEOUT)?;
        let partitions = metadata.topics().iter().flat_map(rdkafka::metadata::MetadataTopic::partitions);
        leaders.extend(partitions.map(|partition| (partition.leader(), (name, partition.id()))));
    }
    leaders
        .into_values()
        .try_for_each(|(name, partition)| client.fetch_watermarks(name, partition, REQUEST_TIMEOUT).map(drop))
}
