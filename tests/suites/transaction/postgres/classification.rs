//! Failures that look like the database's and are the handler's, and the reverse.

use handstamp::{EventId, FailureKind, apply, idempotent};
use handstamp_tests::{Cut, Proxy};
use sqlx::PgConnection;

use super::new_database;
use crate::database::server;
use crate::messages::{kind, message};

/// Runs its event id as SQL.
#[idempotent(consumer = "statements", key = header("event_id"), timeout = "2 seconds")]
async fn statement(EventId(sql): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(sqlx::AssertSqlSafe(sql.to_uppercase())).execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_missing_bind_parameter_is_a_handler_failure() {
    let database = new_database().await;
    assert_eq!(
        kind(apply::<statement>(&database.pool, &message("select $1::int4")).await),
        FailureKind::Handler
    );
}

#[tokio::test]
async fn a_timeout_on_a_silent_connection_costs_no_attempt() {
    let database = new_database().await;
    let proxy = Proxy::to(&server()).await;
    let pool = database.pool_as(|options| proxy.route(options)).await;
    proxy.cut(Cut::Silent(b"UNANSWERED"));
    assert_eq!(
        kind(apply::<statement>(&pool, &message("select 'unanswered'")).await),
        FailureKind::Environment
    );
}

#[tokio::test]
async fn a_timeout_in_a_slow_statement_costs_an_attempt() {
    let database = new_database().await;
    assert_eq!(
        kind(apply::<statement>(&database.pool, &message("select pg_sleep(20)")).await),
        FailureKind::Handler
    );
}
