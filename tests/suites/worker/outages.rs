//! Servers that stop while messages are applied.

use std::time::Duration;

use handstamp::{FailureKind, Notice};
use handstamp_tests::{
    PrivateKafka, PrivatePostgres, Running, eventually, kafka_brokers, postgres_url, reached,
};
use tokio::time::sleep;

use crate::credit::credit;
use crate::fixture::{SOON, WorkerFixture, event, event_id, events};
use crate::gate::{Gate, gated};
use crate::shutdown::assert_exits_at_the_deadline;

/// How many messages are applied while a server stops.
const LOAD: usize = 1_000;

/// Every event was applied once, at the first attempt, and none was given up.
async fn assert_applied_once(fixture: &WorkerFixture, count: usize) {
    let mut effects = fixture.effects().await;
    effects.sort();
    let mut expected: Vec<_> = (0..count).map(event_id).collect();
    expected.sort();
    assert_eq!(effects, expected);
    assert_eq!(fixture.attempts().await, [1], "an outage is no attempt");
    assert_eq!(fixture.dead_letters().await.len(), 0);
}

/// Waits until every event has its effect: a `Done` can be lost with the partition.
async fn until_applied(fixture: &WorkerFixture, count: usize) {
    eventually(Duration::from_mins(1), async || {
        let effects = fixture.effects().await.len();
        reached(effects.min(count), count)
    })
    .await;
}

#[tokio::test]
async fn a_database_outage_under_load_loses_and_parks_nothing() {
    let postgres = PrivatePostgres::launch().await;
    let fixture = WorkerFixture::on(postgres.url(), &kafka_brokers(), 3).await;
    fixture.topic.produce_all(events(LOAD)).await;
    let mut worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    worker.until_done(LOAD / 10).await;
    postgres.stop().await;
    // A fast worker may have applied the rest while the server stopped.
    fixture.topic.produce(event(&event_id(LOAD))).await;
    let failed = |notice: &Notice| matches!(notice, Notice::Failed { .. });
    worker.next(SOON, failed).await;
    // The outage itself, not a wait for anything.
    sleep(Duration::from_secs(20)).await;
    postgres.start().await;
    until_applied(&fixture, LOAD + 1).await;
    let blamed = worker
        .heard()
        .iter()
        .find(|notice| matches!(notice, Notice::Failed { kind: FailureKind::Handler, .. }));
    assert!(blamed.is_none(), "{blamed:?}");
    worker.stop().await.expect("a clean stop");
    assert_applied_once(&fixture, LOAD + 1).await;
}

#[tokio::test]
async fn repeated_backend_terminations_lose_and_park_nothing() {
    let fixture = WorkerFixture::new(3).await;
    fixture.topic.produce_all(events(LOAD)).await;
    let mut worker = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    let terminate = async || -> i64 {
        sqlx::query_scalar(
            "SELECT count(*) FILTER (WHERE pg_terminate_backend(pid) AND backend_xid IS NOT NULL)
             FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()",
        )
        .fetch_one(&mut fixture.connect().await)
        .await
        .expect("a superuser may")
    };
    let (mut cut_short, mut sent) = (0, LOAD);
    for _lap in 0..40 {
        worker.until_done(LOAD / 50).await;
        cut_short += terminate().await;
    }
    until_applied(&fixture, sent).await;
    // How many transactions those laps hit depends on timing. The gate keeps these open until its own backend ends.
    for _lap in 0..10 {
        let mut gate = Gate::close(&fixture).await;
        fixture.topic.produce(gated(&event_id(sent))).await;
        sent += 1;
        gate.wait_for_handlers(1).await;
        cut_short += terminate().await;
        drop(gate);
        until_applied(&fixture, sent).await;
    }
    assert!(cut_short >= 10, "only {cut_short} transactions were open when their backend was terminated");
    worker.stop().await.expect("a clean stop");
    assert_applied_once(&fixture, sent).await;
}

#[tokio::test]
async fn a_broker_restart_under_load_applies_each_message_once() {
    let kafka = PrivateKafka::launch().await;
    let fixture = WorkerFixture::on(&postgres_url(), kafka.brokers(), 3).await;
    fixture.topic.produce_all(events(LOAD / 2)).await;
    let mut worker = Running::start(
        fixture.worker().kafka(fixture.short_session()).consume::<credit>(fixture.topic.name()),
    );
    worker.until_done(LOAD / 10).await;
    kafka.kill().await;
    kafka.start().await;
    fixture.topic.has_partitions(3).await;
    fixture.topic.produce_all(events(LOAD).skip(LOAD / 2)).await;
    until_applied(&fixture, LOAD).await;
    worker.stop().await.expect("a clean stop");
    assert_applied_once(&fixture, LOAD).await;
}

#[tokio::test]
async fn a_failed_offset_commit_is_not_fatal_and_the_next_one_replaces_it() {
    let kafka = PrivateKafka::launch().await;
    let fixture = WorkerFixture::on(&postgres_url(), kafka.brokers(), 1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce_all([gated("evt-0"), event("evt-1")]).await;
    let patient = fixture.kafka().property("session.timeout.ms", "30000");
    let mut worker = Running::start(fixture.worker().kafka(patient).consume::<credit>(fixture.topic.name()));
    gate.wait_for_handlers(1).await;
    kafka.pause().await;
    gate.open().await;
    let failed = |notice: &Notice| matches!(notice, Notice::OffsetsCommitted { error: Some(_), .. });
    worker.next(SOON, failed).await;
    assert_eq!(fixture.effects().await, ["evt-0", "evt-1"], "it goes on without Kafka");
    kafka.resume().await;
    worker.until_committed(0, 2).await;
    worker.stop().await.expect("a clean stop");
    assert_eq!(fixture.committed(0).await, Some(2));
}

#[tokio::test]
async fn a_silent_broker_does_not_delay_the_exit() {
    let kafka = PrivateKafka::launch().await;
    let fixture = WorkerFixture::on(&postgres_url(), kafka.brokers(), 1).await;
    let mut gate = Gate::close(&fixture).await;
    fixture.topic.produce(gated(&event_id(0))).await;
    let process = fixture.process(&["--grace", "1"]);
    gate.wait_for_handlers(1).await;
    kafka.pause().await;
    gate.open().await;
    until_applied(&fixture, 1).await;
    assert_exits_at_the_deadline(process).await;
    kafka.resume().await;
    let mut second = Running::start(fixture.worker().consume::<credit>(fixture.topic.name()));
    fixture.topic.produce(event(&event_id(1))).await;
    second.until_committed(0, 2).await;
    second.stop().await.expect("a clean stop");
    assert_applied_once(&fixture, 2).await;
}
