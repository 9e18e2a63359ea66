//! Partitions that stop delivering records.

use std::time::Duration;

use anyhow::ensure;
use handstamp::{Kafka, Notice, Problem, Publisher, Record, Warning};
use handstamp_ops::Intervals;
use handstamp_tests::{Running, binary, eventually};
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::fixture::{OffsetsFixture, SOON, ids, until_started};
use crate::ledger::{Gate, ledger};

/// Reads a backlog large enough to hold back both partitions, then lets a second member join and leave.
async fn backlog_then_rebalance(properties: &[(&str, &str)]) {
    const BACKLOG: usize = 12_000;
    let fixture = OffsetsFixture::new(2).await;
    let kafka = properties
        .iter()
        .fold(Kafka::new(&fixture.brokers), |kafka, (name, value)| kafka.property(*name, *value));
    let gate = Gate::shut();
    let start = || {
        Running::start(
            fixture.builder(kafka.clone()).state(gate.clone()).consume::<ledger>(fixture.topic.name()),
        )
    };
    fixture.produce(0, ids("a", 0..BACKLOG)).await;
    fixture.produce(1, ids("b", 0..BACKLOG)).await;
    let mut first = start();
    until_started(&mut first, 2).await;
    // A handler this slow lets the worker's buffers fill.
    tokio::time::sleep(Duration::from_secs(3)).await;
    gate.open_up();
    first.until_done(2 * BACKLOG).await;

    let mut second = start();
    until_started(&mut second, 1).await;
    second.stop().await.expect("a clean stop");
    fixture.produce(0, ids("a", BACKLOG..BACKLOG + 5)).await;
    fixture.produce(1, ids("b", BACKLOG..BACKLOG + 5)).await;
    for partition in [0, 1] {
        fixture.until_at(partition, 12_005).await;
    }
    assert!(!first.heard().iter().any(|notice| matches!(notice, Notice::ClientRebuilt { .. })));
    first.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, [ids("a", 0..BACKLOG + 5), ids("b", 0..BACKLOG + 5)].concat());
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

fn impatient() -> Intervals {
    Intervals { inspect: Duration::from_millis(500), idle: Duration::from_secs(2), ..Intervals::default() }
}

#[tokio::test]
async fn a_stalled_partition_is_reported_and_recovered_by_a_new_client() {
    let (fixture, cluster) = (OffsetsFixture::new(1).await, MockCluster::new(1).unwrap());
    cluster.create_topic("events", 1, 1).unwrap();
    let kafka = Kafka::new(cluster.bootstrap_servers());
    Publisher::new(&kafka).unwrap().publish(Record::to("events").event_id("e").payload("{}")).await.unwrap();
    // After this one error the first client fetches nothing for five minutes.
    cluster.request_errors(RDKafkaApiKey::Fetch, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN]);
    let kafka = kafka.property("fetch.error.backoff.ms", "300000").property("session.timeout.ms", "6000");
    let builder = fixture.builder(kafka).state(Gate::open()).consume::<ledger>("events");
    let health = builder.health();
    let mut running = Running::with_intervals(builder, impatient());
    eventually(SOON, async || {
        let report = health.report();
        ensure!(
            !report.ready && matches!(report.problems[..], [Problem::Stalled { offset: 0, .. }, ..]),
            "{report:?}"
        );
        Ok(())
    })
    .await;
    running.next(SOON, |notice| matches!(notice, Notice::ClientRebuilt { .. })).await;
    running.until_done(1).await;
    eventually(SOON, async || {
        ensure!(health.is_ready(), "{health:?}");
        Ok(())
    })
    .await;
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_wait_for_an_open_transaction_is_reported() {
    let fixture = OffsetsFixture::new(1).await;
    let transaction = fixture.topic.open_transaction(0).await;
    fixture.produce(0, ids("e", 0..5)).await;
    let builder = fixture.worker();
    let health = builder.health();
    let mut running = Running::with_intervals(builder, impatient());
    eventually(SOON, async || {
        let report = health.report();
        ensure!(
            report.ready && matches!(report.warnings[..], [Warning::OpenTransaction { offset: 0, .. }]),
            "{report:?}"
        );
        Ok(())
    })
    .await;
    let mut list = tokio::process::Command::new(binary("handstamp"));
    list.args(["progress", "list", "--database", &fixture.database.url(), "--brokers", &fixture.brokers]);
    let table = String::from_utf8(list.output().await.unwrap().stdout).unwrap();
    assert!(table.contains("an open transaction") && table.trim_end().ends_with(" 6"), "{table}");
    transaction.abort().await;
    running.until_done(5).await;
    running.stop().await.expect("a clean stop");
}
