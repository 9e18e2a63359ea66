//! A billing service with two handlers, as the manual switches it to handstamp.

use handstamp::{EventId, Key, KeyError, Message, Predecessor, idempotent};
use sqlx::PgConnection;

pub const BILLING_CLAIM: &str =
    "INSERT INTO processed_messages (consumer, message_id) VALUES ('billing', $1) ON CONFLICT DO NOTHING";
pub const COUNTERS_CLAIM: &str =
    "INSERT INTO processed_messages (consumer, message_id) VALUES ('counters', $1) ON CONFLICT DO NOTHING";

pub async fn write(handler: &str, id: &str, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO effects VALUES ($1, $2)").bind(handler).bind(id).execute(conn).await.map(drop)
}

#[idempotent(consumer = "billing", key = header("event_id"), batch = 500)]
pub async fn bill(EventId(id): EventId, conn: &mut PgConnection) -> sqlx::Result<()> {
    write("billing", &id, conn).await
}

/// Returns bytes, although the predecessor's ids are text.
fn event_id(message: &Message) -> Result<Key, KeyError> {
    Key::bytes(message.headers().get_all("event_id").flatten().next().unwrap_or_default())
}

#[idempotent(consumer = "counters", key = with(event_id), order = key, batch = 500)]
pub async fn count(message: Message, conn: &mut PgConnection) -> sqlx::Result<()> {
    let id = message.headers().get_all("event_id").flatten().next().unwrap_or_default().to_vec();
    write("counters", &String::from_utf8_lossy(&id), conn).await
}

pub fn predecessor(group: &str) -> Predecessor {
    Predecessor::new(group).claim::<bill>(BILLING_CLAIM).claim::<count>(COUNTERS_CLAIM)
}
