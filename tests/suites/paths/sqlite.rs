//! Recovery keeps order on SQLite, which has its own statements and no advisory locks.

use handstamp::testing::MemoryQueue;
use handstamp::{Json, Message, Worker, idempotent};
use handstamp_tests::{Running, eventually};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{SqliteConnection, SqlitePool};

use crate::fixture::{SOON, WATCH};
use crate::own_process::tests;
use crate::worker::intervals;

tests! {
    retries_keep_their_order_whichever_is_due_first: after_a_bad_migration(false);
    retries_precede_their_keys_next_event: after_a_bad_migration(true);
}

#[idempotent(consumer = "states", key = header("event_id"), attempts = 1, breaker = off, retry_for = "1 day")]
async fn set_state(Json(state): Json<i32>, conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO states (state) VALUES ($1)").bind(state).execute(conn).await.map(drop)
}

async fn after_a_bad_migration(has_further_event: bool) {
    let (folder, queue) = (tempfile::tempdir().expect("a folder"), MemoryQueue::new("states"));
    let options = SqliteConnectOptions::new()
        .filename(folder.path().join("inbox.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let pool = SqlitePool::connect_with(options).await.expect("a database");
    handstamp::migrate(&pool).await.expect("the inbox");
    let execute = async |sql: &'static str| {
        sqlx::raw_sql(sql).execute(&pool).await.expect(sql);
    };
    let publish = |state: &str| {
        queue.publish(&Message::builder().header("event_id", state).key("a").payload(state).build());
    };
    let start = || {
        Running::with_intervals(
            Worker::builder(pool.clone()).consume_from::<set_state>(queue.source()),
            intervals(),
        )
    };

    execute("CREATE TABLE states (state integer, region text NOT NULL)").await;
    for state in ["1", "2", "3", "4"] {
        publish(state);
    }
    let worker = start();
    until_rows(&pool, "SELECT id FROM handstamp_dead_letters", 4).await;
    worker.stop().await.expect("a graceful shutdown");
    execute(
        "ALTER TABLE states DROP COLUMN region; \
         UPDATE handstamp_dead_letters SET replay_at = unixepoch() + 3600 WHERE replay_at IS NOT NULL",
    )
    .await;

    let worker = start();
    let mut expected = vec![1, 2, 3, 4];
    if has_further_event {
        publish("5");
        expected.push(5);
        until_rows(&pool, "SELECT id FROM handstamp_dead_letters", 5).await;
    } else {
        execute("UPDATE handstamp_dead_letters SET replay_at = unixepoch() WHERE id > 2").await;
        tokio::time::sleep(WATCH * 2).await;
    }
    execute(
        "UPDATE handstamp_dead_letters SET replay_at = unixepoch() WHERE replay_at IS NOT NULL AND taken = 0",
    )
    .await;
    assert_eq!(until_rows(&pool, "SELECT state FROM states ORDER BY rowid", expected.len()).await, expected);
    worker.stop().await.expect("a graceful shutdown");
}

async fn until_rows(pool: &SqlitePool, sql: &'static str, count: usize) -> Vec<i32> {
    eventually(SOON, async || {
        let rows = sqlx::query_scalar(sql).fetch_all(pool).await?;
        handstamp_tests::reached(rows.len(), count).map_err(|error| error.context(sql))?;
        Ok(rows)
    })
    .await
}
