//! A paused consumer blocks only itself.

use std::time::Duration;

use anyhow::ensure;
use handstamp::testing::MemoryQueue;
use handstamp::{EventId, Health, Json, Message, Problem, WorkerBuilder, idempotent};
use handstamp_inbox::consumers::pauses;
use handstamp_ops::Intervals;
use handstamp_tests::{Record, Running, TestTopic, eventually, reached};
use sqlx::{PgConnection, Postgres};

use crate::credit::write_effect;
use crate::fixture::{SOON, WorkerFixture};

#[derive(serde::Deserialize)]
enum Order {
    Placed,
}

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn orders(
    EventId(event): EventId,
    Json(Order::Placed): Json<Order>,
    conn: &mut PgConnection,
) -> sqlx::Result<()> {
    write_effect(conn, &event, 1).await
}

#[idempotent(consumer = "orders", key = header("event_id"), mode = stored, order = none)]
async fn stored(event: EventId, order: Json<Order>, conn: &mut PgConnection) -> sqlx::Result<()> {
    orders(event, order, conn).await
}

#[idempotent(consumer = "orders", key = header("event_id"), batch = 500)]
async fn batched(event: EventId, order: Json<Order>, conn: &mut PgConnection) -> sqlx::Result<()> {
    orders(event, order, conn).await
}

#[idempotent(consumer = "audit", key = header("event_id"), batch = 500)]
async fn audit(conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, "audited", 1).await
}

const NEW_VARIANT: &str = r#""Refunded""#;
const KNOWN: &str = r#""Placed""#;

fn record(id: &str, payload: &str) -> Record {
    Record::new(payload).header("event_id", id)
}

fn start(builder: WorkerBuilder<Postgres, ()>) -> (Health, Running) {
    let short = Duration::from_millis(200);
    let intervals = Intervals { inspect: short, idle: short, replay_poll: short, ..Intervals::default() };
    (builder.health(), Running::with_intervals(builder, intervals))
}

async fn until_paused(fixture: &WorkerFixture, health: &Health) {
    eventually(SOON, async || {
        let problems = health.report().problems;
        ensure!(matches!(problems[..], [Problem::Paused { consumer: "orders", .. }]), "{problems:?}");
        ensure!(pauses::list(fixture.database.pool()).await?.len() == 1);
        Ok(())
    })
    .await;
}

async fn until_slowed(fixture: &WorkerFixture, health: &Health) {
    eventually(SOON, async || {
        let problems = health.report().problems;
        ensure!(matches!(problems[..], [Problem::CircuitOpen { consumer: "orders" }]), "{problems:?}");
        ensure!(pauses::slowed(fixture.database.pool()).await?.len() == 1);
        Ok(())
    })
    .await;
}

/// Waits for the 500 dead letters that slow a consumer.
async fn until_limit(fixture: &WorkerFixture, health: &Health) {
    let parked = "SELECT count(*) FROM handstamp.dead_letters WHERE reason = 'decode'";
    eventually(SOON, async || {
        let parked: i64 = sqlx::query_scalar(parked).fetch_one(fixture.database.pool()).await?;
        reached(parked.min(500), 500)
    })
    .await;
    until_slowed(fixture, health).await;
}

async fn count(fixture: &WorkerFixture, event: &str) -> usize {
    let count = sqlx::query_scalar("SELECT count(*) FROM effects WHERE event = $1").bind(event);
    let count: i64 = count.fetch_one(&mut fixture.connect().await).await.expect("the server answers");
    usize::try_from(count).expect("a count")
}

async fn until_counted(fixture: &WorkerFixture, event: &str, expected: usize) {
    eventually(5 * SOON, async || reached(count(fixture, event).await, expected)).await;
}

async fn resume(fixture: &WorkerFixture, health: &Health) {
    assert_eq!(count(fixture, "good").await, 0);
    assert!(pauses::set(fixture.database.pool(), "orders", None).await.expect("the consumer exists"));
    until_counted(fixture, "good", 1).await;
    eventually(SOON, async || {
        ensure!(health.is_ready(), "{health:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn the_default_park_limit_slows_one_consumer_across_a_restart() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all((0..500).map(|number| record(&format!("new-{number}"), NEW_VARIANT))).await;
    let worker = || {
        start(fixture.worker().consume::<orders>(fixture.topic.name()).consume::<audit>(fixture.topic.name()))
    };
    let (health, first) = worker();
    until_limit(&fixture, &health).await;
    fixture.topic.produce_all([record("one more", NEW_VARIANT), record("good", KNOWN)]).await;
    until_counted(&fixture, "audited", 502).await;
    first.stop().await.expect("a slowdown is no error");

    let (health, mut second) = worker();
    until_slowed(&fixture, &health).await;
    // Long enough for a stall, if the wait were taken for one.
    tokio::time::sleep(Duration::from_secs(2)).await;
    resume(&fixture, &health).await;
    assert!(!second.heard().iter().any(|notice| matches!(notice, handstamp::Notice::ClientRebuilt { .. })));
}

#[tokio::test]
async fn a_paused_queue_keeps_its_messages_in_the_broker() {
    let (fixture, queue) = (WorkerFixture::new(1).await, MemoryQueue::new("orders"));
    handstamp::testing::register::<orders>(fixture.database.pool()).await.expect("it registers");
    pauses::set(fixture.database.pool(), "orders", Some("planned")).await.expect("the consumer exists");
    queue.publish(&Message::builder().header("event_id", "good").payload(KNOWN).build());
    let (health, _worker) = start(fixture.worker().consume_from::<orders>(queue.source()));
    until_paused(&fixture, &health).await;
    assert_eq!((queue.len(), health.report().queues[0].held), (1, 0));
    resume(&fixture, &health).await;
}

#[tokio::test]
async fn a_slowed_consumer_of_stored_messages_recovers_with_its_next_success() {
    let fixture = WorkerFixture::new(1).await;
    fixture.topic.produce_all((0..500).map(|number| record(&format!("new-{number}"), NEW_VARIANT))).await;
    let (health, _worker) = start(fixture.worker().consume::<stored>(fixture.topic.name()));
    until_limit(&fixture, &health).await;
    fixture.topic.produce(record("good", KNOWN)).await;
    until_counted(&fixture, "good", 1).await;
    eventually(SOON, async || {
        ensure!(health.is_ready() && pauses::slowed(fixture.database.pool()).await?.is_empty(), "{health:?}");
        Ok(())
    })
    .await;
}

#[idempotent(consumer = "children", key = header("event_id"), attempts = 1, breaker = off, retry_for = "1 hour")]
async fn children(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT FROM effects WHERE event = 'parent'").fetch_one(&mut *conn).await?;
    write_effect(conn, "child", 1).await
}

#[tokio::test]
async fn dead_letters_that_will_be_retried_pause_nothing() {
    let (fixture, queue) = (WorkerFixture::new(1).await, MemoryQueue::new("children"));
    fixture.topic.produce_all((0..110).map(|number| record(&format!("logged-{number}"), KNOWN))).await;
    for number in 0..110 {
        queue.publish(&Message::builder().header("event_id", format!("queued-{number}")).build());
    }
    let _worker = start(
        fixture.worker().consume::<children>(fixture.topic.name()).consume_from::<children>(queue.source()),
    );
    let parked = || {
        sqlx::query_scalar::<_, i64>("SELECT count(*) FROM handstamp.dead_letters")
            .fetch_one(fixture.database.pool())
    };
    eventually(SOON, async || reached(parked().await?, 220)).await;
    let mut connection = fixture.database.pool().acquire().await.expect("a connection");
    write_effect(&mut connection, "parent", 1).await.expect("the parent arrives");
    drop(connection);
    until_counted(&fixture, "child", 220).await;
}

#[tokio::test]
async fn a_paused_handler_neither_blocks_its_group_nor_misses_a_record() {
    const RECORDS: usize = 10_500;
    let fixture = WorkerFixture::new(1).await;
    let other = TestTopic::create(1).await;
    let worker = fixture.worker().group_for::<audit>("orders");
    let (health, _worker) =
        start(worker.consume::<batched>(fixture.topic.name()).consume::<audit>(other.name()));
    fixture.topic.produce(record("first", KNOWN)).await;
    until_counted(&fixture, "first", 1).await;
    pauses::set(fixture.database.pool(), "orders", Some("a test")).await.expect("the consumer exists");
    until_paused(&fixture, &health).await;
    fixture.topic.produce_all((1..RECORDS).map(|number| record(&format!("order-{number}"), KNOWN))).await;
    fixture.topic.produce(record("good", KNOWN)).await;
    other.produce_all((0..=RECORDS).map(|number| record(&format!("other-{number}"), KNOWN))).await;
    until_counted(&fixture, "audited", RECORDS + 1).await;
    resume(&fixture, &health).await;
    assert_eq!(fixture.effects().await.len(), 2 * (RECORDS + 1));
}
