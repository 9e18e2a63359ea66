//! A handler that blocks its thread runs once if it ends within its `timeout`, and is named if it does not.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use handstamp::{EventId, FailureKind, Job, Json, Outbox, State, Worker, apply, idempotent};
use handstamp_tests::{Running, eventually, reached};
use sqlx::Connection as _;
use sqlx::postgres::PgPoolOptions;

use super::both::handlers::record;
use super::faults::holding;
use super::{Connection, effects, execute, new_database};
use crate::messages::message;

#[idempotent(consumer = "renders", key = job_id, workers = 6)]
async fn render(
    EventId(id): EventId,
    Json(seconds): Json<u64>,
    State(calls): State<Arc<AtomicUsize>>,
    conn: &mut Connection,
) -> sqlx::Result<()> {
    calls.fetch_add(1, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(1)).await;
    std::thread::sleep(Duration::from_secs(seconds));
    record(&id, conn).await
}

/// The test's runtime has one thread, so the other jobs stand still in their transactions too.
#[tokio::test]
async fn a_job_that_blocks_for_longer_than_the_lock_timeout_runs_once() {
    let (database, calls) = (new_database().await, Arc::<AtomicUsize>::default());
    handstamp::testing::register::<render>(&database.pool).await.unwrap();
    let jobs = [0, 0, 0, 0, 0, 10].map(|seconds| Job::new::<render>(&seconds));
    Outbox::without_relay().submit_all(&mut *database.pool.acquire().await.unwrap(), jobs).await.unwrap();
    let pool = PgPoolOptions::new()
        .max_connections(12)
        .connect_lazy_with((*database.pool.connect_options()).clone());
    let worker = Running::start(Worker::builder(pool).state(Arc::clone(&calls)).consume_enqueued::<render>());
    eventually(Duration::from_mins(1), async || reached(effects(&database).await.len(), 6)).await;
    worker.stop().await.unwrap();
    assert_eq!(calls.load(Ordering::Relaxed), 6);
}

#[idempotent(consumer = "writes-last", key = header("event_id"), timeout = "1 second")]
async fn writes_last(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    std::thread::sleep(Duration::from_secs(7));
    record(&id, conn).await
}

#[idempotent(consumer = "writes-first", key = header("event_id"), timeout = "1 second")]
async fn writes_first(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&id, conn).await?;
    std::thread::sleep(Duration::from_secs(7));
    Ok(())
}

#[tokio::test]
async fn a_handler_that_blocks_until_the_server_ends_its_transaction_has_timed_out() {
    let (database, event) = (new_database().await, message("evt-1"));
    for result in [
        apply::<writes_last>(&database.pool, &event).await,
        apply::<writes_first>(&database.pool, &event).await,
    ] {
        let failure = result.unwrap_err();
        assert_eq!(failure.kind(), FailureKind::Handler, "{failure}");
        for fact in ["timed out after 1s", "blocked its thread for", "spawn_blocking"] {
            assert!(failure.to_string().contains(fact), "{failure}");
        }
    }
    assert_eq!(effects(&database).await, [""; 0]);
}

/// Blocks while a statement of its own waits for a lock, whose timeout the statement catches.
#[idempotent(consumer = "overlaps", key = header("event_id"))]
async fn overlaps(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    let add = "DO $$ BEGIN UPDATE total SET events = events + 1; EXCEPTION WHEN lock_not_available THEN NULL; END $$";
    let block = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        std::thread::sleep(Duration::from_secs(7));
    };
    tokio::join!(sqlx::raw_sql(add).execute(&mut *conn), block).0?;
    record(&id, conn).await
}

#[tokio::test]
async fn a_lock_timeout_that_is_caught_while_the_handler_blocks_loses_no_write() {
    let database = new_database().await;
    execute(&database, "CREATE TABLE total AS SELECT 0 AS events").await;
    let holder = holding(&database, "SELECT FROM total FOR UPDATE").await;
    let failure = apply::<overlaps>(&database.pool, &message("evt-1")).await.unwrap_err();
    assert_eq!(failure.kind(), FailureKind::Environment, "{failure}");
    holder.close().await.unwrap();
    assert_eq!(effects(&database).await, [""; 0]);
}

/// Blocks while a statement of its own deadlocks, and catches that error.
#[idempotent(consumer = "deadlocks", key = header("event_id"))]
async fn deadlocks(EventId(id): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::raw_sql("SELECT pg_advisory_xact_lock(1)").execute(&mut *conn).await?;
    let add = "DO $$ BEGIN UPDATE total SET events = events + 1; EXCEPTION WHEN deadlock_detected THEN NULL; END $$";
    let block = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        std::thread::sleep(Duration::from_secs(7));
    };
    tokio::join!(sqlx::raw_sql(add).execute(&mut *conn), block).0?;
    record(&id, conn).await
}

#[tokio::test]
async fn a_deadlock_that_is_caught_while_the_handler_blocks_loses_no_write() {
    let (database, event) = (new_database().await, message("evt-1"));
    execute(&database, "CREATE TABLE total AS SELECT 0 AS events").await;
    let mut holder = holding(&database, "SELECT FROM total FOR UPDATE").await;
    // Only the handler's deadlock check may find the cycle, which closes once the handler has its lock.
    let close_cycle = "SET LOCAL deadlock_timeout = '1 h';
        DO $$ BEGIN
            WHILE pg_try_advisory_lock(1) LOOP PERFORM pg_advisory_unlock(1), pg_sleep(0.01); END LOOP;
            PERFORM pg_advisory_xact_lock(1);
        END $$";
    let (locked, applied) = tokio::join!(
        sqlx::raw_sql(close_cycle).execute(&mut holder),
        apply::<deadlocks>(&database.pool, &event)
    );
    locked.unwrap();
    assert_eq!(applied.unwrap_err().kind(), FailureKind::Environment);
    assert_eq!(effects(&database).await, [""; 0]);
}
