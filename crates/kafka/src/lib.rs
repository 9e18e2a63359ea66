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
mod channel;
mod client;
mod config;
mod convert;
mod copies;
mod describe;
mod diagnostics;
mod ends;
mod ffi;
mod lookup;
mod metadata;
mod mock;
mod oauth;
mod outbox;
mod poll;
mod producer;
mod publisher;
mod ranges;
mod rebalance;
mod sampler;
mod settings;
mod topic_retention;

use std::sync::Arc;

use rdkafka::consumer::BaseConsumer;

pub use admin::{Admin, PartitionLog, TopicLog};
pub use channel::{ClientError, Command, Denial, Fetched, Input, Released, Start};
pub use config::split_property;
pub use config::{Kafka, KafkaConfigError, Partitioner};
pub use copies::{Copy, DlqForwarder, RefusalScope, copies_of};
pub use describe::{MetadataClient, features};
pub use ends::ends;
pub use lookup::{Broker, Committed, LookupError};
pub use metadata::{NotReady, check, topic_names};
pub use metadata::{check_login, is_denied};
pub use mock::MockBroker;
pub use oauth::OAuthToken;
pub use outbox::Sender;
pub use publisher::Publisher;
pub use ranges::LogRanges;
pub use sampler::Sampler;
pub use topic_retention::TopicRetention;
pub use topic_retention::{offsets_retention, source_retention, topic_retention};

use handstamp_flow::TopicPartition;

/// A consumer with this crate's rebalance callbacks.
type Consumer = BaseConsumer<rebalance::Context>;

/// The topics that a client reads. The scheduler identifies each by its index.
#[derive(Clone, Debug)]
pub struct Topics(Arc<[Arc<str>]>);

impl Topics {
    pub fn new(names: impl IntoIterator<Item = Arc<str>>) -> Self {
        Self(names.into_iter().collect())
    }

    pub fn name(&self, tp: TopicPartition) -> &Arc<str> {
        &self.0[usize::from(tp.topic)]
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.iter()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(AsRef::as_ref)
    }

    fn find(&self, topic: &str, partition: i32) -> Option<TopicPartition> {
        let index = self.0.iter().position(|name| **name == *topic)?;
        Some(TopicPartition { topic: u16::try_from(index).ok()?, partition })
    }
}
