//! Code shared by the test suite, the recorder and the rolling upgrade. Everything panics on failure.
#![allow(dead_code, reason = "each target uses a subset")]

pub mod build;
pub mod database;
pub mod events;
pub mod surface;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{TestTopic, eventually};

pub const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the path of a file recorded from the release.
pub fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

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
