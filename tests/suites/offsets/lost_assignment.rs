//! KIP-848 heartbeats that time out while their response carries a new assignment, which the broker sends only once.

use std::time::Duration;

use handstamp::{Kafka, Notice};
use handstamp_tests::{PrivateKafka, Running, TestDatabase, TestTopic};
use tokio::time::sleep;

use crate::fixture::{OffsetsFixture, SOON, started, until_started};
use crate::ledger::{Gate, ledger};

/// The heartbeat interval, which librdkafka also uses as a heartbeat's timeout.
const HEARTBEAT: Duration = Duration::from_secs(4);
const PROPERTIES: &str = "group.consumer.heartbeat.interval.ms=4000;group.consumer.session.timeout.ms=45000";

async fn private_fixture(partitions: i32) -> (PrivateKafka, OffsetsFixture) {
    let kafka = PrivateKafka::with_properties(PROPERTIES).await;
    let fixture =
        OffsetsFixture::with(TestTopic::on(kafka.brokers(), partitions).await, TestDatabase::new().await)
            .await;
    let brokers = kafka.brokers().to_owned();
    (kafka, OffsetsFixture { brokers, ..fixture })
}

fn start(fixture: &OffsetsFixture, gate: Gate) -> Running {
    let builder = fixture.builder(Kafka::new(&fixture.brokers).property("group.protocol", "consumer"));
    Running::start(builder.state(gate).consume::<ledger>(fixture.topic.name()))
}

async fn stop(workers: impl IntoIterator<Item = Running>) {
    for worker in workers {
        worker.stop().await.expect("a clean stop");
    }
}

/// Freezes the broker until every member's next heartbeat has timed out.
async fn freeze(kafka: &PrivateKafka) {
    kafka.pause().await;
    sleep(HEARTBEAT * 5 / 2).await;
    kafka.resume().await;
}

/// Publishes one event to each partition.
async fn produce_round(fixture: &OffsetsFixture, partitions: i32, round: usize) {
    for partition in 0..partitions {
        fixture.produce(partition, [format!("{round}-{partition}")]).await;
    }
}

#[tokio::test]
async fn a_worker_releases_a_partition_whose_revocation_it_missed() {
    let (kafka, fixture) = private_fixture(2).await;
    let mut first = start(&fixture, Gate::open());
    until_started(&mut first, 2).await;
    // The second worker joins, and the broker freezes, before the first worker's next heartbeat.
    let mut second = start(&fixture, Gate::open());
    sleep(HEARTBEAT / 2).await;
    freeze(&kafka).await;

    second.next(SOON * 2, |notice| started(notice).is_some()).await;
    produce_round(&fixture, 2, 0).await;
    fixture.until_at(0, 1).await;
    fixture.until_at(1, 1).await;
    assert_eq!(fixture.applied().await.len(), 2);
    stop([first, second]).await;
}

/// A member without partitions always asks for its assignment, so the third worker must miss its second partition.
#[tokio::test]
async fn a_worker_reads_a_partition_whose_assignment_it_missed() {
    let (kafka, fixture) = private_fixture(6).await;
    let gate = Gate::shut();
    let mut slow = start(&fixture, gate.clone());
    until_started(&mut slow, 6).await;
    let mut second = start(&fixture, Gate::open());
    until_started(&mut second, 3).await;
    for _ in 0..3 {
        slow.next(SOON, |notice| matches!(notice, Notice::PartitionEnded { .. })).await;
    }
    produce_round(&fixture, 6, 0).await;
    let mut third = start(&fixture, Gate::open());
    until_started(&mut third, 1).await;
    gate.open_up();
    slow.next(SOON, |notice| matches!(notice, Notice::PartitionEnded { .. })).await;
    sleep(HEARTBEAT / 5).await;
    freeze(&kafka).await;

    third.next(SOON * 2, |notice| started(notice).is_some()).await;
    produce_round(&fixture, 6, 1).await;
    for partition in 0..6 {
        fixture.until_at(partition, 2).await;
    }
    assert_eq!(fixture.applied().await.len(), 12);
    stop([slow, second, third]).await;
}

#[tokio::test]
async fn a_worker_that_missed_nothing_keeps_its_client() {
    let (kafka, fixture) = private_fixture(2).await;
    let mut worker = start(&fixture, Gate::open());
    until_started(&mut worker, 2).await;
    freeze(&kafka).await;
    // Long enough for the worker to act on a difference.
    sleep(SOON).await;
    let rebuilt = worker.heard().iter().find(|notice| matches!(notice, Notice::ClientRebuilt { .. }));
    assert!(rebuilt.is_none(), "{rebuilt:?}");
    stop([worker]).await;
}
