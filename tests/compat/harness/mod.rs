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

/// Waits until the service's groups have committed the end offset of every partition.
///
/// One handler's group has the topic's name. A worker registers the others before that one commits.
pub async fn wait_until_consumed(database: &database::Database, topic: &TestTopic, partitions: i32) {
    wait_until_committed(topic, topic.name(), partitions).await;
    let others = format!(r#"handstamp.consumers WHERE "group" LIKE '{}-%'"#, topic.name());
    for group in database.column(r#""group""#, &others).await {
        wait_until_committed(topic, &group, partitions).await;
    }
}

async fn wait_until_committed(topic: &TestTopic, group: &str, partitions: i32) {
    for partition in 0..partitions {
        let end = topic.end_offset(partition).await;
        eventually(TIMEOUT, async || {
            let committed = topic.committed_offset(group, partition).await;
            ensure!(committed == Some(end), "partition {partition}: committed {committed:?} of {end}");
            Ok(())
        })
        .await;
    }
}
