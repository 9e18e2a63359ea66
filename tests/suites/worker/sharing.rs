//! Partitions that share transactions, because there are more of them than connections.

use handstamp::{EventId, Position, idempotent};
use handstamp_tests::{Record, Running};
use sqlx::PgConnection;

use crate::credit::{pass, write_effect};
use crate::fixture::{WorkerFixture, event};
use crate::gate::{GATE, Gate};

const PARTITIONS: i32 = 24;

#[idempotent(consumer = "sleeper", key = header("event_id"), batch = 500, timeout = "10 minutes")]
async fn sleeper(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    if event == "12-3" {
        sqlx::query("SELECT pg_sleep(500)").execute(&mut *conn).await?;
    }
    write_effect(conn, &event, 1).await
}

#[idempotent(consumer = "writer", key = header("event_id"), batch = 500, timeout = "10 minutes")]
async fn writer(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write_effect(conn, &event, 1).await
}

#[idempotent(consumer = "later", key = header("event_id"), batch = 500, mode = stored, workers = 1, timeout = "10 minutes")]
async fn later(conn: &mut PgConnection) -> sqlx::Result<()> {
    pass(conn, GATE).await
}

#[idempotent(consumer = "whole", key = header("event_id"))]
async fn whole(positions: Vec<Position>, conn: &mut PgConnection) -> sqlx::Result<()> {
    let is_mixed = positions.iter().any(|position| position.partition != positions[0].partition);
    write_effect(conn, if is_mixed { "mixed" } else { "one partition" }, 1).await
}

fn record(partition: i32, offset: i32) -> Record {
    event(&format!("{partition}-{offset}")).partition(partition)
}

/// Produces one record to each partition.
async fn round(fixture: &WorkerFixture, offset: i32) {
    fixture.topic.produce_all((0..PARTITIONS).map(|partition| record(partition, offset))).await;
}

/// Produces four rounds, and waits for all records but `12-3`.
async fn only_one_record_waits(fixture: &WorkerFixture, mut worker: Running) {
    for offset in 0..4 {
        round(fixture, offset).await;
        worker.until_done(if offset < 3 { 24 } else { 23 }).await;
    }
    let shared = "SELECT count(*) > count(DISTINCT xmin::text) FROM effects";
    let is_shared = sqlx::query_scalar::<_, bool>(shared).fetch_one(fixture.database.pool()).await;
    assert!(is_shared.expect("the server answers"));
    assert_eq!(fixture.effects().await.len(), 95);
}

#[tokio::test]
async fn a_slow_statement_releases_the_other_partitions_of_its_transaction() {
    let fixture = WorkerFixture::new(PARTITIONS).await;
    let worker = fixture.worker().max_connections(4).consume::<sleeper>(fixture.topic.name());
    only_one_record_waits(&fixture, Running::start(worker)).await;
}

#[tokio::test]
async fn a_slow_deferred_trigger_releases_the_other_partitions_of_its_transaction() {
    let fixture = WorkerFixture::new(PARTITIONS).await;
    let trigger = "
        CREATE FUNCTION sleep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(500); RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER sleep AFTER INSERT ON effects INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.event = '12-3') EXECUTE FUNCTION sleep()";
    sqlx::raw_sql(trigger).execute(fixture.database.pool()).await.unwrap();
    let worker = fixture.worker().max_connections(4).consume::<writer>(fixture.topic.name());
    only_one_record_waits(&fixture, Running::start(worker)).await;
}

#[tokio::test]
async fn stored_messages_keep_their_own_positions() {
    let fixture = WorkerFixture::new(PARTITIONS).await;
    let gate = Gate::close(&fixture).await;
    // No two partitions have the same number of records, so a transaction stores different offsets of each.
    let records = (0..PARTITIONS).flat_map(|partition| (0..=partition).map(move |n| record(partition, n)));
    fixture.topic.produce_all(records).await;
    let mut worker =
        Running::start(fixture.worker().max_connections(4).consume::<later>(fixture.topic.name()));
    worker.until_done(300).await;
    fixture.topic.produce_all((0..PARTITIONS).map(|partition| record(partition, partition + 1))).await;
    worker.until_done(24).await;
    let placed = r#"SELECT count(*) FROM handstamp.dead_letters
                    WHERE position(convert_to(partition || '-' || "offset", 'UTF8') IN headers) > 0"#;
    assert_eq!(sqlx::query_scalar::<_, i64>(placed).fetch_one(fixture.database.pool()).await.unwrap(), 324);
    gate.open().await;
}

#[tokio::test]
async fn a_batch_handler_receives_one_partition_per_call() {
    let fixture = WorkerFixture::new(PARTITIONS).await;
    let mut worker =
        Running::start(fixture.worker().max_connections(4).consume::<whole>(fixture.topic.name()));
    for offset in 0..4 {
        round(&fixture, offset).await;
        worker.until_done(24).await;
    }
    assert_eq!(fixture.effects().await, ["one partition"; 96]);
}
