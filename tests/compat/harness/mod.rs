//! Code shared by the test suite, the recorder and the rolling upgrade. Everything panics on failure.
#![allow(dead_code, reason = "each target uses a subset")]

pub mod broker;
pub mod build;
mod cluster;
pub mod database;
pub mod events;
pub mod plain_sql;
#[macro_use]
pub mod release;
pub mod requests;

use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{TestTopic, eventually};

/// The Kafka group that `switch-worker` replaces.
pub const PREDECESSOR: &str = "billing-service";

pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Waits until the service's group has committed the end offset of every partition.
pub async fn wait_until_consumed(topic: &TestTopic, partitions: i32) {
    for partition in 0..partitions {
        let end = topic.end_offset(partition).await;
        eventually(TIMEOUT, async || {
            let committed = topic.committed_offset(topic.name(), partition).await;
            ensure!(committed == Some(end), "partition {partition}: committed {committed:?} of {end}");
            Ok(())
        })
        .await;
    }
}
