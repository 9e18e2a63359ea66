//! Slow calls must not keep the write lock from the application by sharing a transaction.

use std::time::Duration;

use handstamp::testing::MemoryQueue;
use handstamp::{EventId, Message, State, Worker, idempotent};
use handstamp_tests::{Running, eventually, reached};
use sqlx::{SqliteConnection, SqlitePool};

use super::{effects, keys, new_database};
use crate::database::WAIT_TIMEOUT;

/// A slow call records how many slow calls have committed before it.
#[idempotent(consumer = "mails", key = header("event_id"))]
async fn mail(
    EventId(id): EventId,
    State(pool): State<SqlitePool>,
    conn: &mut SqliteConnection,
) -> sqlx::Result<()> {
    if id.starts_with("slow") {
        tokio::time::sleep(Duration::from_millis(450)).await;
        let committed: i64 = sqlx::query_scalar("SELECT count(*) FROM effect").fetch_one(&pool).await?;
        sqlx::query("INSERT INTO effect VALUES (?)").bind(committed.to_string()).execute(conn).await?;
    }
    Ok(())
}

#[tokio::test]
async fn slow_calls_after_fast_ones_commit_singly() {
    let (database, queue) = (new_database().await, MemoryQueue::new("mails"));
    for number in 0..104 {
        let id = format!("{}-{number}", if number < 100 { "fast" } else { "slow" });
        queue.publish(&Message::builder().header("event_id", &id).key("one").payload("{}").build());
    }
    let application = SqlitePool::connect_with(database.direct_options()).await.unwrap();
    let builder = Worker::builder(database.pool.clone()).state(application);
    let worker = Running::start(builder.consume_from::<mail>(queue.source()));
    eventually(WAIT_TIMEOUT, async || reached(keys(&database).await, 104)).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["0", "1", "2", "3"]);
}
