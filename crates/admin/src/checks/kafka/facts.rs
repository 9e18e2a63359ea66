//! The input to the Kafka checks.

use std::collections::BTreeMap;

use handstamp_flow::start::{Identity, Row};
use handstamp_flow::{NextOffset, Restarts};
use handstamp_inbox::retention::Window;
use handstamp_kafka::ClusterFault;

/// Raw Kafka settings by name.
pub(crate) type Settings = BTreeMap<String, String>;

/// Everything that `doctor` read from Kafka.
#[derive(Clone, Debug, Default)]
pub(crate) struct KafkaFacts {
    /// If one of these is total, nothing else was read.
    pub(crate) faults: Vec<ClusterFault>,
    pub(crate) brokers: Vec<BrokerFacts>,
    pub(crate) topics: Vec<TopicFacts>,
    pub(crate) groups: Vec<GroupFacts>,
    pub(crate) subscriptions: Vec<SubscriptionFacts>,
    pub(crate) windows: Vec<WindowFacts>,
    pub(crate) predecessors: Vec<PredecessorFacts>,
    /// The subject and error of each failed lookup.
    pub(crate) failed_lookups: Vec<(String, String)>,
    /// The features built into librdkafka, separated by commas.
    pub(crate) features: String,
}

#[derive(Clone, Debug)]
pub(crate) struct BrokerFacts {
    pub(crate) id: i32,
    /// The broker's settings, or the error from reading them.
    pub(crate) settings: Result<Settings, String>,
}

#[derive(Clone, Debug)]
pub(crate) struct TopicFacts {
    pub(crate) name: String,
    /// `None` if the topic does not exist.
    pub(crate) size: Option<Size>,
    pub(crate) settings: Result<Settings, String>,
    /// The size of the dead-letter topic, if it exists.
    pub(crate) copies: Option<Size>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) partitions: usize,
    /// The lowest replica count of any partition.
    pub(crate) replication: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct GroupFacts {
    pub(crate) name: String,
    pub(crate) consumers: Vec<String>,
    /// Kafka's name for the group's state, such as `Stable` or `Empty`.
    pub(crate) state: String,
    pub(crate) members: usize,
}

/// A topic that a consumer reads.
#[derive(Clone, Debug)]
pub(crate) struct SubscriptionFacts {
    pub(crate) group: String,
    pub(crate) topic: String,
    /// The cluster id and topic id that the brokers report.
    pub(crate) identity: Identity,
    pub(crate) consumer: String,
    pub(crate) partitions: Vec<PartitionFacts>,
}

#[derive(Clone, Debug)]
pub(crate) struct PartitionFacts {
    pub(crate) number: i32,
    pub(crate) row: Option<Row>,
    /// The crash history of the row.
    pub(crate) restarts: Restarts,
    /// The offset that the group has committed.
    pub(crate) committed: Option<NextOffset>,
    /// The first offset in the log.
    pub(crate) low: i64,
    /// The end offset, one past the last record.
    pub(crate) high: i64,
}

/// The key retention of a topic's consumer. A `window` of `None` means unlimited.
#[derive(Clone, Debug)]
pub(crate) struct WindowFacts {
    pub(crate) consumer: String,
    pub(crate) topic: String,
    pub(crate) window: Option<Window>,
}

/// The group from which a consumer's switch has ended.
#[derive(Clone, Debug)]
pub(crate) struct PredecessorFacts {
    pub(crate) consumer: String,
    pub(crate) group: String,
    /// Whether it reads the consumer's topics.
    pub(crate) is_reading: Result<bool, String>,
}
