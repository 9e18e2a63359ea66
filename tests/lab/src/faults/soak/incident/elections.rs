//! Unclean elections that truncate one partition after the other, while a producer waits to refill them.

use std::time::Duration;

use anyhow::{Result, ensure};
use handstamp_tests::KafkaCluster;
use tokio::time::sleep;

use crate::faults::soak::traffic::{drain, write_each};
use crate::faults::testbed::Testbed;

/// The broker that leads until it is killed.
const LEADER: i32 = 1;
/// The broker that lacks the newest records and wins the elections.
const STALE: i32 = 2;
/// Records per partition that the workers apply and the election then removes.
const TRUNCATED: u64 = 100;
/// Records per partition after the election. The log grows past its former end.
const NEW: u64 = 150;
/// How many timeouts to wait for the group's commits. Recovery then reports a group that is still behind.
const COMMIT_WAITS: u32 = 3;

/// Creates a topic without replicas on the third broker, which keeps the group's offsets available throughout.
pub async fn create_topic(cluster: &KafkaCluster, partitions: i32) -> String {
    cluster.create_topic_on(partitions, &[LEADER, STALE]).await
}

/// Stops the load first, because the ledger must know exactly which records the elections remove.
pub async fn inject(testbed: &mut Testbed, cluster: &KafkaCluster, gap: Duration) -> Result<()> {
    testbed.stop_load().await;
    cluster.until_in_sync().await;
    let replicated = testbed.ledger.ends();
    cluster.broker(STALE).stop().await;
    cluster.until_failed_over(STALE).await;
    write_each(testbed, TRUNCATED).await;
    drain(testbed).await?;

    // The committed offsets are about to refer to logs that no longer exist.
    let _suspended = testbed.pause_watch().await;
    cluster.broker(LEADER).kill().await;
    cluster.broker(STALE).start().await;
    for (partition, end) in (0..).zip(&replicated) {
        testbed.ledger.truncate(partition, *end);
    }
    let elect = async {
        for (partition, _) in (0..).zip(&replicated) {
            tokio::join!(cluster.elect_unclean_partition(testbed.topic.name(), partition, STALE), sleep(gap));
        }
    };
    tokio::join!(write_each(testbed, NEW), elect);
    let ends: Vec<_> = (0..).zip(replicated.iter().map(|end| end + NEW.cast_signed())).collect();
    let is_truncated = ends.iter().map(|(_, end)| *end).eq(testbed.ledger.ends());
    ensure!(is_truncated, "the new records did not take the offsets of the truncated ones");

    cluster.broker(LEADER).start().await;
    cluster.until_in_sync().await;
    for _ in 0..COMMIT_WAITS {
        if testbed.offsets().until_committed(&ends).await?.len() == ends.len() {
            break;
        }
    }
    Ok(())
}
