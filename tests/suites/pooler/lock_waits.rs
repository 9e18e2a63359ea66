//! Lock waits that the worker cannot probe, because the pooler has no free server connection.

use handstamp::{FailureKind, Message, apply, idempotent};
use sqlx::PgConnection;

use crate::fixture::PoolerFixture;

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
