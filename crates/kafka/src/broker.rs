use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use rdkafka::Offset;
use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use uuid::Uuid;

use super::channel::{Command, Denial};
use super::client::REQUEST_TIMEOUT;
use super::poll::{Poll, Slot};
use super::rebalance::Consumer;
use super::{Kafka, Topics, assignment, ffi, metadata};
use handstamp_core::sync::lock;
use handstamp_flow::TopicPartition;

/// A handle for a consumer's offset commits and lookups. Each request has its own timeout and runs on a blocking
/// thread.
#[derive(Clone)]
pub struct Broker {
    slot: Slot,
    pub(super) topics: Topics,
    commands: Sender<Command>,
    addresses: Arc<str>,
}

/// Why a broker request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("the client is being recreated")]
    NoClient,
    #[error("failed to {what}: {code}")]
    Code { what: &'static str, code: RDKafkaErrorCode },
    #[error("failed to {what}: {text}")]
    Other { what: &'static str, text: String },
}

/// A group's committed offset for one partition, if it has one.
pub type Committed = Result<Option<i64>, LookupError>;

impl LookupError {
    pub(super) fn of(what: &'static str, error: &KafkaError) -> Self {
        match error.rdkafka_error_code() {
            Some(code) => Self::Code { what, code },
            None => Self::Other { what, text: error.to_string() },
        }
    }

    pub fn denial(&self) -> Option<Denial> {
        match self {
            Self::Code { code, .. } => Denial::of(*code),
            _ => None,
        }
    }

    /// Returns whether the broker lacks the request or forbids it, so that a retry cannot help.
    pub fn is_refused(&self) -> bool {
        use RDKafkaErrorCode::{ClusterAuthorizationFailed, UnsupportedFeature, UnsupportedVersion};
        self.denial().is_some()
            || matches!(
                self,
                Self::Code { code: UnsupportedFeature | UnsupportedVersion | ClusterAuthorizationFailed, .. }
            )
    }

    /// Returns whether the request failed without a response from any broker.
    pub fn is_unanswered(&self) -> bool {
        use RDKafkaErrorCode::{BrokerTransportFailure, OperationTimedOut};
        matches!(self, Self::Code { code: BrokerTransportFailure | OperationTimedOut, .. })
    }
}

impl Broker {
    /// Creates a handle and a poll loop for `group` and `topics`. Polling starts with `Poll::run`.
    pub fn new(
        kafka: &Kafka,
        group: &str,
        topics: &Topics,
        inputs: tokio::sync::mpsc::Sender<super::Input>,
        drain_timeout: Duration,
    ) -> (Self, Poll) {
        let (commands, receiver) = mpsc::channel();
        let slot = Slot::default();
        let poll = Poll {
            kafka: kafka.clone(),
            group: group.to_owned(),
            topics: topics.clone(),
            inputs,
            commands: receiver,
            slot: Arc::clone(&slot),
            joins: false.into(),
            // The rebalance callback waits slightly longer than the drain to allow a final commit, but never long
            // enough for the group to evict this member.
            drain_timeout: (drain_timeout + REQUEST_TIMEOUT + Duration::from_millis(500))
                .min(kafka.max_poll_interval() / 2),
        };
        (Self { slot, topics: topics.clone(), commands, addresses: kafka.brokers().into() }, poll)
    }

    /// Sends a command to the poll thread. Does nothing if the thread has exited.
    pub fn command(&self, command: Command) {
        let _ended = self.commands.send(command);
    }

    /// Re-adds the bootstrap brokers, in case the client has forgotten all brokers.
    pub fn readd_brokers(&self) {
        if let Some(consumer) = &*lock(&self.slot) {
            ffi::add_brokers(consumer.client(), &self.addresses);
        }
    }

    /// Returns a partition's end offset as cached from the last fetch. Sends no request.
    pub fn known_end(&self, tp: TopicPartition) -> Option<i64> {
        let consumer = lock(&self.slot).clone()?;
        ffi::known_end(&consumer, self.topics.name(tp), tp.partition)
    }

    pub(super) async fn request<T: Send + 'static>(
        &self,
        request: impl FnOnce(&Consumer, &Topics) -> Result<T, LookupError> + Send + 'static,
    ) -> Result<T, LookupError> {
        let consumer = lock(&self.slot).clone().ok_or(LookupError::NoClient)?;
        let topics = self.topics.clone();
        let result = crate::spawn_detached(move || request(&consumer, &topics)).await;
        result.unwrap_or_else(|panic| {
            Err(LookupError::Other { what: "query the broker", text: panic.to_string() })
        })
    }

    /// Commits the offsets, if the assignment is still held: a commit after it was lost would drop
    /// or fence the member.
    pub async fn commit(&self, offsets: Vec<(TopicPartition, i64)>) -> Result<(), LookupError> {
        const OPERATION: &str = "commit offsets";
        self.request(move |consumer, topics| {
            if consumer.assignment_lost() {
                return Err(LookupError::Code { what: OPERATION, code: RDKafkaErrorCode::IllegalGeneration });
            }
            let list = assignment::list(topics, offsets.into_iter().map(|(tp, next)| (tp, Some(next))))
                .map_err(|error| LookupError::of(OPERATION, &error))?;
            ffi::commit(consumer, &list, REQUEST_TIMEOUT)
                .map_err(|code| LookupError::Code { what: OPERATION, code })
        })
        .await
    }

    /// Returns the group's committed offsets. `None` always means that there is no offset, never that the lookup
    /// failed.
    pub async fn committed(
        &self,
        tps: Vec<TopicPartition>,
    ) -> Result<Vec<(TopicPartition, Committed)>, LookupError> {
        const OPERATION: &str = "read committed offsets";
        self.request(move |consumer, topics| {
            let list = assignment::list(topics, tps.into_iter().map(|tp| (tp, None)))
                .map_err(|error| LookupError::of(OPERATION, &error))?;
            let list = consumer
                .committed_offsets(list, REQUEST_TIMEOUT)
                .map_err(|error| LookupError::of(OPERATION, &error))?;
            let elements = list.elements();
            let known = elements
                .iter()
                .filter_map(|element| Some((topics.find(element.topic(), element.partition())?, element)));
            let committed = known.map(|(tp, element)| {
                let offset = match (element.error(), element.offset()) {
                    (Err(error), _) => Err(LookupError::of(OPERATION, &error)),
                    (Ok(()), Offset::Offset(offset)) => Ok(Some(offset)),
                    (Ok(()), _) => Ok(None),
                };
                (tp, offset)
            });
            Ok(committed.collect())
        })
        .await
    }

    /// Returns the topics' ids in order. An id is nil if the broker does not support topic ids.
    pub async fn topic_ids(&self) -> Result<Vec<Result<Uuid, RDKafkaErrorCode>>, LookupError> {
        self.request(|consumer, topics| {
            let names: Vec<&str> = topics.names().collect();
            ffi::topic_ids(consumer, &names, REQUEST_TIMEOUT)
                .map_err(|code| LookupError::Code { what: "read topic ids", code })
        })
        .await
    }

    /// Returns the cluster id, which is empty if the brokers have none.
    pub async fn cluster_id(&self) -> Result<String, LookupError> {
        self.request(|consumer, topics| {
            metadata::cluster_id(consumer, topics.names().next())
                .map_err(|error| LookupError::of("read the cluster id", &error))
        })
        .await
    }

    /// Returns the partitions of all topics.
    pub async fn all_partitions(&self) -> Result<Vec<TopicPartition>, LookupError> {
        let mut partitions = Vec::new();
        for topic in (0..u16::MAX).take(self.topics.names().count()) {
            partitions.extend(self.partitions(topic).await?);
        }
        Ok(partitions)
    }

    /// Returns all partitions of a topic, including those assigned to other members.
    pub async fn partitions(&self, topic: u16) -> Result<Vec<TopicPartition>, LookupError> {
        const OPERATION: &str = "read the topic's partitions";
        self.request(move |consumer, topics| {
            let name = topics.name(TopicPartition { topic, partition: 0 });
            let metadata = consumer
                .client()
                .fetch_metadata(Some(name), REQUEST_TIMEOUT)
                .map_err(|error| LookupError::of(OPERATION, &error))?;
            let found = metadata.topics().iter().find(|found| found.name() == &**name);
            let partitions = found.map_or_default(rdkafka::metadata::MetadataTopic::partitions);
            Ok(partitions.iter().map(|found| TopicPartition { topic, partition: found.id() }).collect())
        })
        .await
    }
}
