//! Partitions that stop delivering records.

use std::time::Duration;

use handstamp::{Kafka, Notice};
use handstamp_tests::Running;

use crate::ledger::{Gate, ledger};
use crate::scene::{Scene, ids, until_started};

/// Reads a backlog large enough to hold back both partitions, then lets a second member join and leave.
async fn backlog_then_rebalance(properties: &[(&str, &str)]) {
    const BACKLOG: usize = 12_000;
    let scene = Scene::new(2).await;
    let kafka = properties
        .iter()
        .fold(Kafka::new(&scene.brokers), |kafka, (name, value)| kafka.property(*name, *value));
    let gate = Gate::shut();
    let start = || {
        Running::start(scene.builder(kafka.clone()).state(gate.clone()).consume::<ledger>(scene.topic.name()))
    };
    scene.produce(0, ids("a", 0..BACKLOG)).await;
    scene.produce(1, ids("b", 0..BACKLOG)).await;
    let mut first = start();
    until_started(&mut first, 2).await;
    // A handler this slow lets the worker's buffers fill.
    tokio::time::sleep(Duration::from_secs(3)).await;
    gate.open_up();
    first.until_done(2 * BACKLOG).await;

    let mut second = start();
    until_started(&mut second, 1).await;
    second.stop().await.expect("a clean stop");
    scene.produce(0, ids("a", BACKLOG..BACKLOG + 5)).await;
    scene.produce(1, ids("b", BACKLOG..BACKLOG + 5)).await;
    for partition in [0, 1] {
        scene.until_at(partition, 12_005).await;
    }
    assert!(!first.heard().iter().any(|notice| matches!(notice, Notice::ClientRebuilt { .. })));
    first.stop().await.expect("a clean stop");
    assert_eq!(scene.applied().await, [ids("a", 0..BACKLOG + 5), ids("b", 0..BACKLOG + 5)].concat());
}

#[tokio::test]
async fn reading_resumes_after_a_backlog_and_an_eager_rebalance() {
    backlog_then_rebalance(&[]).await;
}

#[tokio::test]
async fn reading_resumes_after_a_backlog_and_a_cooperative_rebalance() {
    backlog_then_rebalance(&[("partition.assignment.strategy", "cooperative-sticky")]).await;
}

#[tokio::test]
async fn reading_resumes_after_a_backlog_and_a_kip_848_rebalance() {
    backlog_then_rebalance(&[("group.protocol", "consumer")]).await;
}
