use handstamp::{Inbox, idempotent};
use sqlx::Postgres;

/// Writes nothing. It could publish, which makes its worker run the outbox relay.
#[idempotent(consumer = "second-service", key = header("event_id"))]
pub async fn discard(inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
    sqlx::query("SELECT 1").execute(&mut **inbox).await?;
    Ok(())
}
