//! A topic that was deleted and created again under its name (C15).

use anyhow::ensure;
use handstamp::{Notice, Payload, Position, idempotent};
use handstamp_inbox::consumers::progress::{self, TrackedPartition};
use handstamp_tests::{Record, Running, TestTopic, eventually};
use sqlx::PgConnection;
use uuid::Uuid;

use crate::fixture::{OffsetsFixture, SOON, event, ids, refused, started};
use crate::ledger::{Gate, ledger, write};

/// A worker that reads another topic beside the fixture's.
fn with_other(fixture: &OffsetsFixture, other: &TestTopic) -> Running {
    let builder = fixture.builder(fixture.kafka()).state(Gate::open());
    Running::start(builder.consume::<ledger>(fixture.topic.name()).consume::<ledger>(other.name()))
}

async fn produce(topic: &TestTopic, ids: &[String]) {
    // With a producer of its own: one that knew the old topic would take the new one for it.
    let topic = TestTopic::named(&handstamp_tests::kafka_brokers(), topic.name());
    topic.produce_all(ids.iter().map(|id| event(id).partition(0))).await;
}

async fn refusal(running: &mut Running) -> String {
    let notice = running.next(SOON, |notice| refused(notice).is_some()).await;
    refused(&notice).expect("it matched").1.to_owned()
}

fn is_done_on(notice: &Notice, topic: &TestTopic) -> bool {
    matches!(notice, Notice::Done { position, .. } if &*position.topic == topic.name())
}

/// Both topic ids, in the order of the text: the row's, then the topic's. Names of topics hold UUIDs, too,
/// without hyphens.
fn topic_ids(reason: &str) -> Vec<Uuid> {
    let words = reason.split(|c: char| !c.is_ascii_hexdigit() && c != '-');
    words.filter(|word| word.contains('-')).filter_map(|word| Uuid::parse_str(word).ok()).collect()
}

/// As `handstamp progress reset --to-start` does.
async fn reset_to_start(fixture: &OffsetsFixture, consumer: &str, actual: Uuid) {
    let cluster: String = sqlx::query_scalar("SELECT DISTINCT cluster FROM handstamp.progress")
        .fetch_one(fixture.pool())
        .await
        .expect("there is a row");
    let partition = TrackedPartition {
        topic: fixture.topic.name().into(),
        partition: 0,
        cluster: cluster.into(),
        topic_id: actual,
        incarnation: 1,
    };
    progress::reset(fixture.pool(), consumer, &partition, 0).await.expect("the progress can be reset");
}

/// Five events of the old topic are applied, then the topic is recreated with `new` events while no
/// worker runs.
async fn recreated_while_stopped(new: usize) {
    let (fixture, other) = (OffsetsFixture::new(1).await, TestTopic::create(1).await);
    fixture.produce(0, ids("e", 0..5)).await;
    let mut running = with_other(&fixture, &other);
    running.until_done(5).await;
    running.stop().await.expect("a clean stop");
    fixture.until_at(0, 5).await;

    fixture.topic.recreate(1).await;
    produce(&fixture.topic, &ids("f", 0..new)).await;
    let mut running = with_other(&fixture, &other);
    let reason = refusal(&mut running).await;
    assert!(reason.contains("the topic was recreated"), "{reason}");
    let command = format!("`handstamp progress reset ledger --topic {} --to-start`", fixture.topic.name());
    assert!(reason.contains(&command), "{reason}");
    let reported_ids = topic_ids(&reason);
    assert!(reported_ids.len() == 2 && reported_ids[0] != reported_ids[1], "{reason}");

    produce(&other, &ids("other", 0..1)).await;
    running.next(SOON, |notice| is_done_on(notice, &other)).await;
    assert_eq!(fixture.applied().await, [ids("e", 0..5), ids("other", 0..1)].concat());
    assert_eq!(fixture.progress(0).await, Some(5));

    reset_to_start(&fixture, "ledger", reported_ids[1]).await;
    running.until_done(new).await;
    fixture.until_at(0, i64::try_from(new).expect("a few")).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, [ids("e", 0..5), ids("f", 0..new), ids("other", 0..1)].concat());
}

#[tokio::test]
async fn c15_a_longer_recreated_topic_halts_until_reset() {
    recreated_while_stopped(10).await;
}

#[tokio::test]
async fn c15_a_shorter_recreated_topic_halts_until_reset() {
    recreated_while_stopped(3).await;
}

/// The client itself would continue at its old position, and its committed offset would be taken.
async fn recreated_while_running(refresh: &str, new: usize) {
    let (fixture, other) = (OffsetsFixture::new(1).await, TestTopic::create(1).await);
    fixture.produce(0, ids("e", 0..5)).await;
    let kafka = fixture.kafka().property("topic.metadata.refresh.interval.ms", refresh);
    let builder = fixture.builder(kafka).state(Gate::open());
    let builder = builder.consume::<ledger>(fixture.topic.name()).consume::<ledger>(other.name());
    let mut running = Running::start(builder);
    running.until_done(5).await;
    fixture.until_at(0, 5).await;

    fixture.topic.recreate(1).await;
    produce(&fixture.topic, &ids("f", 0..new)).await;
    let reason = refusal(&mut running).await;
    assert!(reason.contains("the topic was recreated"), "{reason}");
    produce(&other, &ids("other", 0..1)).await;
    running.next(SOON, |notice| is_done_on(notice, &other)).await;

    reset_to_start(&fixture, "ledger", topic_ids(&reason)[1]).await;
    running.next(SOON, |notice| started(notice) == Some((0, 0))).await;
    fixture.until_at(0, i64::try_from(new).expect("a few")).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied().await, [ids("e", 0..5), ids("f", 0..new), ids("other", 0..1)].concat());
}

#[tokio::test]
async fn c15_the_periodic_check_detects_a_recreated_topic() {
    recreated_while_running("300000", 3).await;
}

#[tokio::test]
async fn c15_the_client_detects_a_recreated_topic() {
    recreated_while_running("1000", 3).await;
}

/// Records beyond the old position are read until the next look, but nothing is skipped for good.
#[tokio::test]
async fn c15_a_refilled_topic_is_read_in_full_after_a_reset() {
    recreated_while_running("300000", 10).await;
}

#[idempotent(consumer = "by-position", key = position)]
async fn by_position(position: Position, Payload(id): Payload, conn: &mut PgConnection) -> sqlx::Result<()> {
    write("by-position", &String::from_utf8_lossy(&id), &position, conn).await
}

/// A key made of the position alone would be that of the old topic's record.
#[tokio::test]
async fn c15_new_offsets_are_not_mistaken_for_old_ones() {
    let fixture = OffsetsFixture::new(1).await;
    let worker = || fixture.builder(fixture.kafka()).consume::<by_position>(fixture.topic.name());
    fixture.topic.produce_all(["e0", "e1"].map(Record::new)).await;
    let mut running = Running::start(worker());
    running.until_done(2).await;
    running.stop().await.expect("a clean stop");

    fixture.topic.recreate(1).await;
    let topic = TestTopic::named(&fixture.brokers, fixture.topic.name());
    topic.produce_all(["f0", "f1"].map(Record::new)).await;
    let mut running = Running::start(worker());
    let reason = refusal(&mut running).await;
    reset_to_start(&fixture, "by-position", topic_ids(&reason)[1]).await;
    running.until_done(2).await;
    running.stop().await.expect("a clean stop");
    assert_eq!(fixture.applied_by("by-position").await, ["e0", "e1", "f0", "f1"]);
}

#[tokio::test]
async fn a_deleted_topic_does_not_block_its_group() {
    let (fixture, other) = (OffsetsFixture::new(1).await, TestTopic::create(2).await);
    let mut running = with_other(&fixture, &other);
    fixture.produce(0, ids("e", 0..1)).await;
    running.until_done(1).await;
    fixture.topic.delete().await;
    // It joins, so that every partition of the other topic is reopened.
    let builder = fixture.builder(fixture.kafka()).state(Gate::open());
    let mut joined = Running::start(builder.consume::<ledger>(other.name()));
    joined.next(SOON, |notice| started(notice).is_some()).await;
    let both = (0..2).map(|partition| event(&format!("other{partition}")).partition(partition));
    other.produce_all(both).await;
    eventually(SOON, async || {
        let applied = fixture.applied().await;
        ensure!(applied == ["e000000", "other0", "other1"], "applied: {applied:?}");
        Ok(())
    })
    .await;
    joined.stop().await.expect("a clean stop");
    running.stop().await.expect("a clean stop");
}

#[tokio::test]
async fn a_topic_id_is_stored_when_the_brokers_first_report_one() {
    let fixture = OffsetsFixture::new(1).await;
    for round in 0..2 {
        fixture
            .execute("UPDATE handstamp.progress SET topic_id = '00000000-0000-0000-0000-000000000000'")
            .await;
        fixture.produce(0, ids("e", round..round + 1)).await;
        let mut running = Running::start(fixture.worker());
        running.until_done(1).await;
        running.stop().await.expect("a clean stop");
    }
    fixture.topic.recreate(1).await;
    let mut running = Running::start(fixture.worker());
    running
        .next(SOON, |notice| {
            refused(notice).is_some_and(|(_, reason)| reason.contains("the topic was recreated"))
        })
        .await;
    running.stop().await.expect("a clean stop");
}
