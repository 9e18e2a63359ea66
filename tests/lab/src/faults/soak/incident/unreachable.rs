//! One broker that only the workers cannot reach, as after a mistake in a firewall or in DNS.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use handstamp_tests::{AfterSilence, KafkaCluster};
use tokio::time::sleep;

use crate::faults::ledger::index;
use crate::faults::soak::brokers::Cluster;
use crate::faults::testbed::Testbed;

/// It has one partition, whose leader coordinates every group.
const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// Cuts off a broker that leads partitions. Prefers one that is not the coordinator, because a worker that loses its
/// group notices the fault anyway.
pub async fn inject(testbed: &Testbed, cluster: &Cluster, duration: Duration, silent: bool) -> Result<()> {
    let replicas = cluster.kafka.until_in_sync().await;
    let led = |id: i32, topic: &str| -> Vec<usize> {
        let led = replicas.iter().filter(|replica| replica.leader == id && replica.topic == topic);
        led.map(|replica| index(replica.partition)).collect()
    };
    let (id, link) = KafkaCluster::BROKER_IDS
        .into_iter()
        .zip(&cluster.links)
        .filter(|(id, _)| !led(*id, testbed.topic.name()).is_empty())
        .min_by_key(|(id, _)| led(*id, OFFSETS_TOPIC).len())
        .context("no broker leads a partition")?;
    let cut_off = async {
        if silent {
            link.silence_for(duration, AfterSilence::Resumed).await;
        } else {
            link.close_for(duration).await;
        }
    };
    let is_blocked = async {
        sleep(duration / 4).await;
        let ends = testbed.ledger.ends();
        sleep(duration / 4).await;
        let committed = testbed.committed();
        led(id, testbed.topic.name()).into_iter().any(|partition| committed[partition] < ends[partition])
    };
    ensure!(tokio::join!(cut_off, is_blocked).1, "no record waited for the unreachable broker {id}");
    Ok(())
}
