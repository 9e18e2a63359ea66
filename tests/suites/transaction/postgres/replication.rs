//! Acknowledgements under synchronous replication.

use std::time::Duration;

use handstamp::testing::MemoryQueue;
use handstamp::{Disposition, Worker, apply, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{PrivatePostgres, Running, eventually};
use sqlx::postgres::PgConnectOptions;
use sqlx::{PgConnection, PgPool};

use super::both::handlers::Credits;
use crate::database::{TABLES, WAIT_TIMEOUT};
use crate::messages::message;

#[tokio::test]
async fn a_duplicate_waits_for_the_synchronous_standby() {
    let server = PrivatePostgres::launch().await;
    let pool = PgPool::connect(server.url()).await.unwrap();
    handstamp::migrate(&pool).await.unwrap();
    sqlx::raw_sql(TABLES).execute(&pool).await.unwrap();
    let event = message("evt-1");
    assert_eq!(apply::<Credits>(&pool, &event).await.unwrap(), Disposition::Applied);
    sqlx::raw_sql("ALTER SYSTEM SET synchronous_standby_names = 'absent'").execute(&pool).await.unwrap();
    server.stop().await;
    server.start().await;
    // The first reads after a restart set hint bits, which writes WAL and would make any transaction wait.
    let local = server.url().parse::<PgConnectOptions>().unwrap().options([("synchronous_commit", "local")]);
    let local = PgPool::connect_with(local).await.unwrap();
    sqlx::raw_sql("VACUUM (FREEZE)").execute(&local).await.unwrap();

    let pool = PgPool::connect(server.url()).await.unwrap();
    let waiting = eventually(WAIT_TIMEOUT, async || {
        sqlx::query("SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'").fetch_one(&pool).await?;
        Ok(())
    });
    tokio::select! {
        result = apply::<Credits>(&pool, &event) => panic!("acknowledged without the standby: {result:?}"),
        () = waiting => {}
    }
}

#[idempotent(consumer = "without-standby", key = header("event_id"))]
async fn without_standby(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_queues_heartbeats_do_not_wait_for_the_synchronous_standby() {
    const AFTER: &str = "
        SELECT sequence FROM handstamp.heartbeats, CAST(status::json ->> 'sequence' AS int8) AS sequence
        WHERE sequence > $1";
    let (server, queue) = (PrivatePostgres::launch().await, MemoryQueue::new("without-standby"));
    let pool = PgPool::connect(server.url()).await.unwrap();
    handstamp::migrate(&pool).await.unwrap();
    let builder = Worker::builder(pool.clone()).consume_from::<without_standby>(queue.source());
    let intervals = Intervals { inspect: Duration::from_millis(100), ..Intervals::default() };
    let worker = Running::with_intervals(builder, intervals);
    let heartbeat_after = async |sequence: i64| {
        eventually(WAIT_TIMEOUT, async || {
            Ok(sqlx::query_scalar::<_, i64>(AFTER).bind(sequence).fetch_one(&pool).await?)
        })
        .await
    };
    let configure = async |statement: &'static str| {
        sqlx::raw_sql(statement).execute(&pool).await.unwrap();
        sqlx::raw_sql("SELECT pg_reload_conf()").execute(&pool).await.unwrap();
    };
    heartbeat_after(0).await;
    configure("ALTER SYSTEM SET synchronous_standby_names = 'absent'").await;
    let latest = heartbeat_after(0).await;
    heartbeat_after(latest + 10).await;
    configure("ALTER SYSTEM RESET synchronous_standby_names").await;
    worker.stop().await.unwrap();
}
