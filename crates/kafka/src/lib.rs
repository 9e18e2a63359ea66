//! The Kafka client. No other crate depends on rdkafka.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![allow(
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    reason = "most items are public only to sibling crates"
)]

mod admin;
mod assignment;
mod assignment_check;
mod broker;
mod channel;
mod client;
mod config;
mod convert;
mod describe;
mod detached;
mod diagnostics;
mod dlq;
mod ends;
mod faults;
mod ffi;
mod metadata;
mod mock;
mod oauth;
mod outbox;
mod poll;
mod producer;
mod publisher;
mod ranges;
mod rebalance;
mod records;
mod sampler;
mod settings;
mod topic_retention;
mod topics;
mod wedged;

pub use admin::{Admin, PartitionLog, TopicLog};
pub use broker::{Broker, Committed, LookupError};
pub use channel::{ClientError, Command, Denial, Fetched, Input, Released, Start};
pub use config::{Kafka, KafkaConfigError, Partitioner, split_property};
pub use describe::{MetadataClient, features};
pub use detached::{Detached, spawn_detached};
pub use dlq::{DlqForwarder, DlqRecord, RefusalScope, dlq_topic};
pub use ends::ends;
pub use faults::{ClusterFault, FaultReporter, diagnose};
pub use metadata::{NotReady, check, check_login, is_denied, topic_names};
pub use mock::MockBroker;
pub use oauth::OAuthToken;
pub use outbox::Sender;
pub use publisher::Publisher;
pub use ranges::LogRanges;
pub use records::Records;
pub use sampler::Sampler;
pub use topic_retention::{TopicRetention, offsets_retention, topic_retention};
pub use topics::Topics;
