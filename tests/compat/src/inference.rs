//! Calls that rely on a parameter's type for inference, and so break if it becomes generic.

use handstamp::testing::torture;
use handstamp::{Message, idempotent};
use sqlx::{PgConnection, PgPool};

#[idempotent(consumer = "inferred", key = header("event_id"))]
async fn handler(conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(conn).await.map(drop)
}

async fn torture_infers_messages(pool: &PgPool, event: impl Into<Message>) {
    drop(torture::<handler>(pool, &[event.into()], async || ()).await);
    drop(torture::<handler>(pool, &[], async || ()).await);
}
