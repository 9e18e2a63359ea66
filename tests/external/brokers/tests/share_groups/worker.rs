//! A worker recovers what the broker has archived.

use anyhow::Result;
use handstamp::{BoxError, Json, Message, Worker, idempotent, reject};
use handstamp_brokers::Queue;
use handstamp_brokers::share_groups::ShareTopic;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{SqliteConnection, SqlitePool};

use crate::calls::reaches;
use crate::{LIMIT, crash_until_archived};

#[idempotent(consumer = "credits", key = header("event_id"), order = none)]
async fn credit(Json(amount): Json<i64>, conn: &mut SqliteConnection) -> Result<(), BoxError> {
    let is_open: bool = sqlx::query_scalar("SELECT is_open FROM account").fetch_one(&mut *conn).await?;
    if !is_open {
        return Err(reject("the account is closed").into());
    }
    sqlx::query("INSERT INTO deposits VALUES (?)").bind(amount).execute(conn).await?;
    Ok(())
}

async fn publish(topic: &ShareTopic, amounts: std::ops::RangeInclusive<i64>) -> Result<()> {
    let deposit = |amount: i64| {
        Message::builder().header("event_id", amount.to_string()).payload(amount.to_string()).build()
    };
    topic.publish(&amounts.map(deposit).collect::<Vec<_>>()).await
}

async fn deposits(pool: &SqlitePool) -> Result<Vec<i64>> {
    Ok(sqlx::query_scalar("SELECT * FROM deposits ORDER BY 1").fetch_all(pool).await?)
}

/// Runs a worker until the database has this many deposits and open dead letters.
async fn work(topic: &ShareTopic, pool: &SqlitePool, count: usize) -> Result<()> {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let worker = Worker::builder(pool.clone()).consume_from::<credit>(topic.source()?);
    let running = worker.with_graceful_shutdown(async { stopped.await.unwrap_or_default() }).run();
    let waiting = async move {
        let _stops_when_dropped = stop;
        let finished = "SELECT 1 FROM deposits UNION ALL SELECT 1 FROM handstamp_dead_letters WHERE closed_at IS NULL AND reason = 'rejected'";
        reaches(count, async || Ok(sqlx::query(finished).fetch_all(pool).await?.len())).await
    };
    let (ran, waited) = tokio::join!(running, waiting);
    ran?;
    waited
}

async fn database(folder: &tempfile::TempDir) -> Result<SqlitePool> {
    let options =
        SqliteConnectOptions::new().filename(folder.path().join("inbox.db")).create_if_missing(true);
    let pool = SqlitePool::connect_with(options.journal_mode(SqliteJournalMode::Wal)).await?;
    handstamp::migrate(&pool).await?;
    sqlx::query("CREATE TABLE deposits (amount INTEGER)").execute(&pool).await?;
    sqlx::query("CREATE TABLE account AS SELECT 1 AS is_open").execute(&pool).await?;
    Ok(pool)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reread_after_a_crash_loop_applies_no_dropped_dead_letter() -> Result<()> {
    let (topic, folder) = (ShareTopic::create(1, LIMIT).await?, tempfile::tempdir()?);
    let pool = database(&folder).await?;
    sqlx::query("UPDATE account SET is_open = 0").execute(&pool).await?;
    publish(&topic, 1..=5).await?;
    work(&topic, &pool, 5).await?;
    // An unreadable bookmark vouches for no record, however long the worker ran.
    let changes = "UPDATE handstamp_dead_letters SET closed_at = unixepoch(), outcome = 'dropped';
                   UPDATE account SET is_open = 1;
                   UPDATE handstamp_queues SET bookmark = 'unreadable'";
    sqlx::raw_sql(changes).execute(&pool).await?;
    publish(&topic, 6..=10).await?;
    crash_until_archived(&topic).await?;
    work(&topic, &pool, 5).await?;
    assert_eq!(deposits(&pool).await?, (6..=10).collect::<Vec<_>>());
    topic.delete().await
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_a_crash_loop_archived_are_applied_once() -> Result<()> {
    let (topic, folder) = (ShareTopic::create(1, LIMIT).await?, tempfile::tempdir()?);
    let pool = database(&folder).await?;
    publish(&topic, 1..=5).await?;
    work(&topic, &pool, 5).await?;
    publish(&topic, 6..=10).await?;
    crash_until_archived(&topic).await?;
    work(&topic, &pool, 10).await?;
    assert_eq!(deposits(&pool).await?, (1..=10).collect::<Vec<_>>());
    topic.delete().await
}
