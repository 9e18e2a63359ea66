//! What a starting worker waits for.

use std::time::Duration;

use handstamp::testing::MemoryQueue;
use handstamp::{Job, Worker, idempotent};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{SqliteConnection, SqlitePool};

use crate::fixture::until;

#[idempotent(consumer = "events", key = header("event_id"))]
async fn event(connection: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(connection).await.map(drop)
}

async fn database(folder: &tempfile::TempDir, busy_timeout: Duration) -> SqlitePool {
    let file = SqliteConnectOptions::new().filename(folder.path().join("inbox.db")).create_if_missing(true);
    let pool = SqlitePool::connect_with(file.busy_timeout(busy_timeout)).await.expect("the lock is free");
    handstamp::migrate(&pool).await.expect("the lock is free");
    pool
}

#[tokio::test]
async fn a_worker_outwaits_a_writer_that_exceeds_the_busy_timeout() {
    let (folder, queue) = (tempfile::tempdir().unwrap(), MemoryQueue::new("events"));
    let pool = database(&folder, Duration::from_millis(20)).await;
    let writer = pool.begin_with("BEGIN IMMEDIATE").await.unwrap();
    let worker = Worker::builder(pool).consume_from::<event>(queue.source());
    let health = worker.health();
    let started = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        writer.commit().await.unwrap();
        until(async || health.is_serving()).await;
    };
    tokio::select! {
        ended = worker.run() => panic!("{ended:?}"),
        () = started => {}
    }
}

#[idempotent(consumer = "jobs", key = header("event_id"))]
async fn job(connection: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(connection).await.map(drop)
}

#[tokio::test]
async fn the_first_request_of_a_first_deploy_can_enqueue() {
    let (folder, queue) = (tempfile::tempdir().unwrap(), MemoryQueue::new("events"));
    let pool = database(&folder, Duration::from_mins(1)).await;
    let mut worker =
        Worker::builder(pool.clone()).consume_from::<event>(queue.source()).consume_enqueued::<job>();
    let outbox = worker.outbox();
    let served = worker.run_with(|_| async move {
        let mut transaction = pool.begin().await?;
        for consumer in ["jobs", "events"] {
            outbox.submit(&mut transaction, Job::untyped(consumer, &0)).await.unwrap();
        }
        transaction.commit().await
    });
    served.await.unwrap();
}
