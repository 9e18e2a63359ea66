//! Acknowledgements under synchronous replication.

use handstamp::{Disposition, apply};
use handstamp_tests::{PrivatePostgres, eventually};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;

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
