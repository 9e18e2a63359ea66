//! Lock waits that the worker cannot probe, because the pooler has no free server connection.

use handstamp::{EventId, FailureKind, Message, apply, idempotent};
use handstamp_tests::Running;
use sqlx::PgConnection;

use crate::fixture::{PoolerFixture, event, event_id};

#[idempotent(consumer = "hurried", key = header("event_id"), timeout = "1 second")]
async fn hurried(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects (event) VALUES ('evt')").execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_timeout_in_a_statement_that_cannot_be_probed_costs_no_attempt() {
    let fixture = PoolerFixture::behind("1.24", &["pool_mode = transaction", "default_pool_size = 1"]).await;
    fixture.migrate().await;
    let mut holder = fixture.database.connect_directly().await;
    sqlx::raw_sql("BEGIN; LOCK effects").execute(&mut holder).await.unwrap();
    let message = Message::builder().header("event_id", "evt").build();
    let failure = apply::<hurried>(&fixture.pool(), &message).await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Environment, "{failure}");
}

/// Is slow once, in the middle of a batch.
#[idempotent(consumer = "sleeper", key = header("event_id"), timeout = "10 minutes")]
async fn sleeper(EventId(event): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    if event == event_id(40) {
        sqlx::query("SELECT pg_sleep(500) WHERE nextval('sleeps') = 1").execute(&mut *conn).await?;
    }
    sqlx::query("INSERT INTO effects (event) VALUES ($1)").bind(event).execute(conn).await.map(drop)
}

#[tokio::test]
async fn an_abandoned_batch_releases_its_keys_although_its_statement_cannot_be_cancelled() {
    let fixture = PoolerFixture::behind("1.24", &["pool_mode = transaction", "default_pool_size = 1"]).await;
    fixture.migrate().await;
    let mut direct = fixture.database.connect_directly().await;
    sqlx::raw_sql("CREATE SEQUENCE sleeps").execute(&mut direct).await.unwrap();
    let events: Vec<_> = (0..50).map(event_id).collect();
    fixture.topic.produce_all(events.iter().map(|id| event(id).partition(0))).await;
    let mut worker = Running::start(fixture.worker().consume::<sleeper>(fixture.topic.name()));
    worker.until_done(50).await;
    assert_eq!(fixture.effects().await, events);
}

#[idempotent(consumer = "queued", key = header("event_id"))]
async fn queued(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("UPDATE total SET events = events + 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn calls_that_fill_the_pooler_behind_one_row_end_with_the_lock_timeout() {
    let fixture = PoolerFixture::behind("1.24", &["pool_mode = transaction", "default_pool_size = 4"]).await;
    fixture.migrate().await;
    let mut holder = fixture.database.connect_directly().await;
    sqlx::raw_sql("CREATE TABLE total AS SELECT 0 AS events").execute(&mut holder).await.unwrap();
    let pool = fixture.pool();
    let call =
        async |id: &str| apply::<queued>(&pool, &Message::builder().header("event_id", id).build()).await;
    call("first").await.unwrap();
    sqlx::raw_sql("BEGIN; SELECT FROM total FOR UPDATE").execute(&mut holder).await.unwrap();
    let results: [_; 6] =
        tokio::join!(call("a"), call("b"), call("c"), call("d"), call("e"), call("f")).into();
    for failure in results.map(Result::unwrap_err) {
        let text = failure.to_string();
        assert!(text.contains("lock") || text.contains("opening a transaction"), "{text}");
        assert_eq!(failure.kind(), FailureKind::Environment);
    }
}
