//! Messages between the poll thread and the driver.

use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use rdkafka::error::RDKafkaErrorCode;
use uuid::Uuid;

use super::convert::record_id;
use handstamp_core::message::Message;
use handstamp_flow::truncation::RecordId;
use handstamp_flow::{Epoch, TopicPartition};

/// A message from the poll thread to the driver.
#[derive(Debug)]
pub enum Input {
    /// The group assigned these partitions. Fetching starts only after `Command::Assign`.
    Owned(Vec<TopicPartition>),
    /// The group is revoking these partitions. The rebalance callback waits for `released`, with a timeout.
    Revoking { tps: Vec<TopicPartition>, released: Released },
    /// These partitions were lost, and another member may already own them.
    Lost(Vec<TopicPartition>),
    /// Fetched records, in offset order within each partition.
    Records(Vec<Fetched>),
    /// The client's positions, which also advance past transaction markers when no records are delivered.
    Positions(Vec<(TopicPartition, Epoch, i64)>),
    /// An offset is out of range. librdkafka does not name the partition, and stops fetching it.
    OffsetOutOfRange,
    /// librdkafka failed to assign these partitions.
    NotAssigned(Vec<TopicPartition>),
    /// An error to report to the operator.
    Error(ClientError),
    /// The client was closed.
    Closed,
}

/// A record and the epoch it was fetched in.
#[derive(Debug)]
pub struct Fetched {
    pub tp: TopicPartition,
    pub epoch: Epoch,
    pub offset: i64,
    pub leader_epoch: i32,
    pub message: Arc<Message>,
}

impl Fetched {
    pub fn id(&self) -> RecordId {
        record_id(&self.message, self.offset, self.leader_epoch)
    }
}

/// A consumer client error. The client recovers automatically unless noted otherwise.
#[derive(Clone, Debug)]
pub enum ClientError {
    /// Brokers or the coordinator do not answer.
    Broker { code: RDKafkaErrorCode },
    /// The poll thread exceeded `max.poll.interval.ms`, and the group evicted this member.
    Evicted,
    /// Kafka denies access.
    Denied(Denial),
    /// The group or the brokers refuse our settings.
    Settings { code: RDKafkaErrorCode },
    /// librdkafka rejected an assign or unassign call.
    Rebalance { what: &'static str, error: String },
    /// The client is being recreated after a fatal error or a stall.
    Rebuilt { error: String },
}

/// What Kafka denies a consumer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// TLS or authentication failed.
    #[error("{0}")]
    Connection(String),
    #[error("not authorized to read a subscribed topic: grant READ on it")]
    Topic,
    #[error("not authorized to use the consumer group: grant READ on it")]
    Group,
}

impl Denial {
    pub fn of(code: RDKafkaErrorCode) -> Option<Self> {
        match code {
            RDKafkaErrorCode::TopicAuthorizationFailed => Some(Self::Topic),
            RDKafkaErrorCode::GroupAuthorizationFailed => Some(Self::Group),
            _ => None,
        }
    }
}

/// The position at which to start fetching a partition.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    pub tp: TopicPartition,
    pub epoch: Epoch,
    /// The first offset to fetch.
    pub next: i64,
    /// The leader epoch in which `next` was verified. With it librdkafka detects a later truncation (KIP-320).
    pub leader_epoch: i32,
    /// The topic id, or nil if the broker does not support topic ids.
    pub topic_id: Uuid,
}

/// A command from the driver to the poll thread.
#[derive(Debug)]
pub enum Command {
    /// Join the group. Until then, the client only serves lookups.
    Join,
    /// Leave the group, and keep serving lookups.
    Leave,
    /// Start fetching these partitions at the given offsets.
    Assign(Vec<Start>),
    /// Stop fetching this partition without giving up its ownership.
    Unassign(TopicPartition),
    /// Pause delivery of this partition's records.
    Pause(TopicPartition, Epoch),
    /// Resume delivery of this partition's records.
    Resume(TopicPartition, Epoch),
    /// Replace the client, if it still owns this stalled partition.
    Rebuild(TopicPartition),
    /// Replace a client that gets no answers.
    Replace,
    /// Leave the group and exit the thread.
    Close,
}

/// Signals the waiting rebalance callback that the revoked partitions have drained.
#[derive(Debug)]
pub struct Released(pub(super) SyncSender<()>);

impl Released {
    pub fn notify(self) {
        // If the callback has timed out, it has already given up the partitions.
        let _late = self.0.send(());
    }
}
