//! Finds the dead letters of messages that a source reads again. A parked message leaves no key in the inbox.

use sqlx::Pool;

use super::digest;
use crate::failure::Failure;
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::dialect::Dialect;
use crate::store::sql::{FromRow, Row, Timed as _, sql};
use crate::store::transaction::acquire;
use handstamp_core::message::Message;

/// The columns of a dead letter that identify its message.
#[derive(Debug)]
pub struct ParkedIdentity {
    /// `None` once the dead letter is erased.
    id: Option<Vec<u8>>,
    timestamp: Option<i64>,
    key: Option<Vec<u8>>,
    digest: Vec<u8>,
    /// Read only if there is no key, because the digest can then be random.
    payload: Option<Vec<u8>>,
}

impl FromRow for ParkedIdentity {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.get("message_id")?,
            timestamp: row.get("timestamp_ms")?,
            key: row.get("event_key")?,
            digest: row.get("payload_digest")?,
            payload: row.get("payload")?,
        })
    }
}

impl ParkedIdentity {
    /// Returns whether this is `message`, and neither a resent copy nor another message that reuses its id.
    ///
    /// Reading a key can crash the process, so `read_key` runs only for a payload whose key was read before.
    #[must_use]
    pub fn matches(&self, message: &Message, read_key: impl FnOnce() -> Option<Vec<u8>>) -> bool {
        let has_other_id = self.id.is_some() && self.id.as_deref() != message.id().map(str::as_bytes);
        if has_other_id || self.timestamp != message.timestamp() {
            return false;
        }
        let has_digest = self.digest == digest(message, self.key.as_deref());
        match &self.key {
            Some(key) => has_digest && read_key().map_or(self.id.is_some(), |read| read == *key),
            None => has_digest || (self.id.is_some() && self.payload.as_deref() == message.payload()),
        }
    }
}

/// Returns the dead letters, open or closed, that may belong to these messages of a queue.
///
/// # Errors
/// `Environment`.
pub async fn candidates<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    source: &str,
    messages: &[&Message],
) -> Result<Vec<ParkedIdentity>, Failure> {
    // PostgreSQL refuses NUL in text.
    let ids: Vec<String> = messages
        .iter()
        .filter_map(|message| message.id().filter(|id| !id.contains('\0')).map(str::to_owned))
        .collect();
    let times: Vec<i64> = messages.iter().map(|message| message.timestamp().unwrap_or(-1)).collect();
    sql(r#"
        SELECT message_id, timestamp_ms, event_key, payload_digest,
               CASE WHEN event_key IS NULL THEN payload END AS payload
        FROM handstamp.dead_letters
        WHERE consumer = $1 AND source = $2 AND "offset" IS NULL AND coalesce(timestamp_ms, -1) {in $3}
          AND (erased_at IS NOT NULL
               OR message_id IN (SELECT convert_to(value, 'UTF8') FROM unnest($4::text[]) AS value))"#)
    .sqlite(
        r#"SELECT message_id, timestamp_ms, event_key, payload_digest,
                  CASE WHEN event_key IS NULL THEN payload END AS payload
           FROM handstamp.dead_letters
           WHERE consumer = $1 AND source = $2 AND "offset" IS NULL
             AND coalesce(timestamp_ms, -1) IN (SELECT value FROM json_each($3))
             AND (erased_at IS NOT NULL OR message_id IN (SELECT CAST(value AS BLOB) FROM json_each($4)))"#,
    )
    .persistent(false)
    .bind(consumer.0)
    .bind(source)
    .bind_list(times)
    .bind_list(ids)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading the dead letters")
    .await
}
