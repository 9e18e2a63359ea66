//! What can be wrong with a cluster, and how an operator fixes it.

use std::fmt;

/// The topic in which the brokers keep every group's offsets.
pub(super) const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// An observed state of the cluster that makes requests time out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterFault {
    /// No configured address answers, or the brokers reject the client.
    NoAnswer { addresses: String, cause: String },
    /// A broker does not answer at the address that it advertises. `is_total` means that no other broker does either.
    Unreachable { broker: i32, address: String, is_configured: bool, is_total: bool, cause: String },
    /// Requests for one of these brokers reach another.
    SharedAddress { brokers: Vec<i32>, address: String },
    /// `replicas` are the brokers that have these partitions.
    NoLeader { topic: String, partitions: Vec<i32>, replicas: Vec<i32> },
    /// `lagging` are the brokers whose replicas are out of sync. `required` is `None` if the client may not read it.
    FewInSync { topic: String, partitions: Vec<i32>, lagging: Vec<i32>, required: Option<usize> },
    /// The brokers cannot create the offsets topic, so no group has a coordinator.
    OffsetsReplication { factor: usize, brokers: usize },
    /// `has_offsets_topic` is whether this client sees that topic.
    NoCoordinator { group: String, has_offsets_topic: bool },
}

impl ClusterFault {
    /// Returns what was observed.
    pub fn observation(&self) -> String {
        match self {
            Self::NoAnswer { addresses, cause } => {
                format!("a new client got no metadata from {addresses} ({cause})")
            }
            Self::Unreachable { broker, address, cause, .. } => {
                format!("broker {broker} advertises {address}, and does not answer there ({cause})")
            }
            Self::SharedAddress { brokers, address } => {
                format!("brokers {} advertise the same address, {address}", list(brokers))
            }
            Self::NoLeader { topic, partitions, .. } => {
                format!("{topic}[{}] has no leader", list(partitions))
            }
            Self::FewInSync { topic, partitions, required: Some(required), .. } => format!(
                "{topic}[{}] has fewer in-sync replicas than its min.insync.replicas of {required}",
                list(partitions)
            ),
            Self::FewInSync { topic, partitions, required: None, .. } => format!(
                "{topic}[{}] has replicas that are out of sync, and this client cannot read its min.insync.replicas",
                list(partitions)
            ),
            Self::OffsetsReplication { factor, brokers } => format!(
                "no group has a coordinator, because offsets.topic.replication.factor is {factor} and the number of live \
                 brokers is {brokers}"
            ),
            Self::NoCoordinator { group, .. } => {
                format!("the brokers answer, but no coordinator of group `{group}` does")
            }
        }
    }

    /// Returns what an operator can do, in lower case and without a full stop.
    pub fn remedy(&self) -> String {
        match self {
            Self::NoAnswer { .. } => "fix that cause, or check the addresses and that Kafka is running".to_owned(),
            Self::Unreachable { is_configured: true, .. } => "check that broker, and the network to it".to_owned(),
            Self::Unreachable { is_configured: false, .. } => {
                "if that broker is running, set its `advertised.listeners` to an address that this client can reach".to_owned()
            }
            Self::SharedAddress { .. } => "give each broker its own address in `advertised.listeners`".to_owned(),
            Self::NoLeader { replicas, .. } => {
                format!("start or repair the brokers that have its replicas: {}", list(replicas))
            }
            Self::FewInSync { lagging, .. } if lagging.is_empty() => {
                "brokers before Kafka 3.7 then refuse writes; add replicas, or lower that setting".to_owned()
            }
            Self::FewInSync { lagging, .. } => {
                format!("start or repair the brokers that are out of sync: {}", list(lagging))
            }
            Self::OffsetsReplication { brokers, .. } => format!(
                "start more brokers, or set `offsets.topic.replication.factor={brokers}` and restart those that run"
            ),
            Self::NoCoordinator { has_offsets_topic: true, .. } => "check the brokers' logs".to_owned(),
            Self::NoCoordinator { has_offsets_topic: false, .. } => format!(
                "check that {OFFSETS_TOPIC} exists, which takes as many live brokers as `offsets.topic.replication.factor`"
            ),
        }
    }

    /// Returns whether it stops a client of the diagnosed topics and groups on any cluster. The other faults only explain a
    /// request that has failed, because the client may not need that broker or partition.
    pub fn is_certain(&self) -> bool {
        match self {
            Self::Unreachable { is_total, .. } => *is_total,
            Self::SharedAddress { .. } => false,
            Self::FewInSync { topic, lagging, required, .. } => {
                topic != OFFSETS_TOPIC && !lagging.is_empty() && required.is_some()
            }
            _ => true,
        }
    }

    /// Returns whether it makes the lookups of every topic or group time out.
    pub fn is_total(&self) -> bool {
        matches!(
            self,
            Self::NoAnswer { .. }
                | Self::Unreachable { is_total: true, .. }
                | Self::OffsetsReplication { .. }
        )
    }
}

impl fmt::Display for ClusterFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.observation(), self.remedy())
    }
}

/// Lists the first numbers, because a topic can have thousands of partitions.
fn list(numbers: &[i32]) -> String {
    const SHOWN: usize = 8;
    let shown = numbers.iter().take(SHOWN).map(i32::to_string).collect::<Vec<_>>().join(", ");
    if numbers.len() > SHOWN { format!("{shown} and {} more", numbers.len() - SHOWN) } else { shown }
}
