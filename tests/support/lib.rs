//! Shared test support: servers, databases, topics, processes and polling.
//!
//! These functions panic with the cause on failure, because a test has no other use for an error.
#![allow(clippy::missing_panics_doc, reason = "said once, above")]

mod cluster;
mod database;
mod election;
mod eventually;
mod foreign_member;
mod instance;
mod introduce;
mod logs;
mod pooler;
mod process;
mod project;
mod proxy;
mod raw_producer;
mod record;
mod replay;
mod services;
mod template;
mod topic;
mod waiting;
mod worker;

use uuid::Uuid;

pub use cluster::{KafkaCluster, ReplicaState};
pub use database::TestDatabase;
pub use eventually::{eventually, reached};
pub use foreign_member::ForeignMember;
pub use instance::{PrivateKafka, PrivatePostgres, PrivateRabbitMq};
pub use introduce::introduce;
pub use logs::Logs;
pub use pooler::Pooler;
pub use process::{ChildProcess, Signal, binary};
pub use project::{Manifest, Project};
pub use proxy::{AfterSilence, Cut, Proxy};
pub use record::Record;
pub use replay::{replay_all, request_replays};
pub use services::{kafka_brokers, postgres_direct_url, postgres_url};
pub use template::create_with_inbox;
pub use topic::TestTopic;
pub use waiting::{dispatcher, dispatcher_with, lease_next, passable};
pub use worker::{Running, SESSION_TIMEOUT_MS};

/// A name that no other test uses: for topics, groups, databases, consumers.
#[must_use]
pub fn unique(prefix: &str) -> String {
    format!("{prefix}_{}", Uuid::now_v7().simple())
}
