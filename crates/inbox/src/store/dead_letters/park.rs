//! Writes a message to the `dead_letters` table.

use std::time::Duration;

use sha2::{Digest, Sha256};
use uuid::Uuid;

use super::{Reason, replays};
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::id_sequences;
use crate::store::progress::TrackedPartition;
use crate::store::sql::sql;
use handstamp_core::message::Message;

/// How much of a stored digest always comes from its message.
pub(super) const PREFIX_BYTES: usize = 16;

/// A message to insert into the `dead_letters` table.
#[derive(Clone, Copy, Debug)]
pub struct NewDeadLetter<'a> {
    /// The consumer that parks the message.
    pub consumer: ConsumerId,
    /// The reason for parking it.
    pub reason: Reason,
    /// The error text, sanitized for storage.
    pub error: &'a str,
    /// The number of attempts.
    pub attempts: u32,
    /// The message.
    pub message: &'a Message,
    /// The stored form of its key, if it has one.
    pub key: Option<&'a [u8]>,
    /// The order key. Later messages with the same one wait behind this message.
    pub order_key: Option<&'a [u8]>,
    /// The entity and version, if versions must be applied in sequence.
    pub sequence: Option<(&'a [u8], i64)>,
    /// The partition and offset. They are unique per consumer, so a redelivery adds no row. Without them,
    /// [`digest`](Self::digest) identifies the message.
    pub position: Option<(&'a TrackedPartition, i64)>,
    /// The queue's name, or [`DIRECT_SOURCE`](super::DIRECT_SOURCE). Unused if the message has a position.
    pub source: &'a str,
    /// A hash of its ordering unit at a queue broker, or [`NO_UNIT`](super::NO_UNIT).
    pub unit: i32,
    /// The delay of its first automatic retry, if it gets one.
    pub retry_in: Option<Duration>,
}

impl NewDeadLetter<'_> {
    /// Returns in how many seconds a worker is to run it.
    fn due_in(&self) -> Option<i32> {
        self.retry_in.map(replays::seconds).or((self.reason == Reason::Stored).then_some(0))
    }

    /// Returns whether it starts a schedule of retries.
    fn is_retrying(&self) -> bool {
        self.retry_in.is_some() && self.reason != Reason::Stored
    }

    /// Returns the [`digest`] of the message, or a unique one if it waits without a key. With `mode = upsert`, an
    /// equal message may undo one in between.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        let waits =
            self.reason == Reason::Stored || (self.reason == Reason::Blocked && self.message.id().is_none());
        let mut digest = digest(self.message, self.key);
        if waits && self.key.is_none() {
            // A reread finds the row by the first half.
            digest[PREFIX_BYTES..].copy_from_slice(Uuid::now_v7().as_bytes());
        }
        digest
    }
}

/// Identifies a message that has no position by its payload and event key. Headers differ between deliveries of one
/// webhook, so they, the message key and its id count only when there is no event key.
#[must_use]
pub fn digest(message: &Message, key: Option<&[u8]>) -> [u8; 32] {
    let part = |bytes: Option<&[u8]>| bytes.map(Sha256::digest);
    let mut digest = Sha256::new();
    let mut parts = vec![part(message.payload()), part(key)];
    if key.is_none() {
        parts.extend([part(message.key()), part(Some(message.headers().as_encoded()))]);
        parts.extend(message.id().map(|id| part(Some(id.as_bytes()))));
    }
    for part in parts {
        digest.update([u8::from(part.is_some())]);
        digest.update(part.unwrap_or_default());
    }
    digest.finalize().into()
}

/// Writes a dead letter, unless the message already has an open one. Replaces a closed one, because the message was
/// redelivered and parked again. Returns the id of a new row.
///
/// # Errors
/// Any database error.
pub async fn park<DB: Store>(
    connection: &mut DB::Connection,
    letter: &NewDeadLetter<'_>,
) -> sqlx::Result<Option<i64>> {
    for _ in 0..id_sequences::INSERT_ATTEMPTS {
        if let Some(id) = insert::<DB>(connection, letter).await? {
            return Ok(Some(id));
        }
        if remove_closed::<DB>(connection, letter).await? {
            continue;
        }
        let Some(id) = open_id::<DB>(connection, letter).await? else {
            id_sequences::repair_on::<DB>(connection).await?;
            continue;
        };
        if letter.reason == Reason::TransactionEnded {
            // With its earlier reason, the row would close as soon as a worker saw the committed key.
            sql("
                UPDATE handstamp.dead_letters SET reason = $2, error = $3, replay_at = NULL, retrying_since = NULL
                WHERE id = $1").persistent(false).bind(id).bind(letter.reason.as_str()).bind(letter.error).execute(connection).await?;
        }
        if letter.reason != Reason::Stored && (letter.order_key.is_some() || letter.sequence.is_some()) {
            // The existing row has neither if its handler ended the transaction, because that message was to be run again.
            complete_order::<DB>(connection, letter).await?;
        }
        return Ok(None);
    }
    Err(id_sequences::unwritten("dead_letters"))
}

/// Returns the id of the message's row, if that is open.
async fn open_id<DB: Store>(
    connection: &mut DB::Connection,
    letter: &NewDeadLetter<'_>,
) -> sqlx::Result<Option<i64>> {
    let find = match letter.position {
Some((partition, offset)) => sql(r#"
            SELECT CASE WHEN closed_at IS NULL THEN id END FROM handstamp.dead_letters
            WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5 AND "offset" = $6"#)
.bind(letter.consumer.0).bind(&*partition.cluster).bind(partition.topic_id).bind(&*partition.topic).bind(partition.partition).bind(offset),
None => sql(r#"
            SELECT CASE WHEN closed_at IS NULL THEN id END FROM handstamp.dead_letters
            WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL"#)
.bind(letter.consumer.0).bind(letter.source).bind(letter.digest().as_slice()), };
    Ok(find.persistent(false).fetch_optional(connection).await?.flatten())
}

/// Inserts a dead letter unless the message already has one. Returns the id of a new row.
async fn insert<DB: Store>(
    connection: &mut DB::Connection,
    letter: &NewDeadLetter<'_>,
) -> sqlx::Result<Option<i64>> {
    let (partition, offset) = letter.position.unzip();
    let (entity, version) = letter.sequence.unzip();
    let direct = partition.is_none().then(|| letter.digest());
    let written: Vec<i64> = sql(r#"
        INSERT INTO handstamp.dead_letters
            (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset", source,
             payload_digest, event_key, message_key, payload, headers, timestamp_ms,
             order_key, entity, version, replay_at, message_id, retrying_since, unit)
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18, $19,
                {now + $20::int4}, $21, CASE WHEN $22 THEN {now} END, $23)
        ON CONFLICT DO NOTHING RETURNING id"#)
    .bind(letter.consumer.0)
    .bind(letter.reason.as_str())
    .bind(letter.error)
    .bind(i32::try_from(letter.attempts).unwrap_or(i32::MAX))
    .bind(partition.map(|partition| &*partition.cluster))
    .bind(partition.map(|partition| &*partition.topic))
    .bind(partition.map(|partition| partition.topic_id))
    .bind(partition.map(|partition| partition.partition))
    .bind(offset)
    .bind(direct.map(|_| letter.source))
    .bind(direct.as_ref().map(<[u8; 32]>::as_slice))
    .bind(letter.key)
    .bind(letter.message.key())
    .bind(letter.message.payload())
    .bind(letter.message.headers().as_encoded())
    .bind(letter.message.timestamp())
    .bind(letter.order_key)
    .bind(entity)
    .bind(version)
    .bind(letter.due_in())
    .bind(letter.message.id().map(str::as_bytes))
    .bind(letter.is_retrying())
    .bind(letter.unit)
    .fetch_all(connection)
    .await?;
    Ok(written.first().copied())
}

/// Deletes the message's dead letter if it is closed. Returns whether it was deleted.
async fn remove_closed<DB: Store>(
    connection: &mut DB::Connection,
    letter: &NewDeadLetter<'_>,
) -> sqlx::Result<bool> {
    let delete = match letter.position {
        Some((partition, offset)) => sql(r#"
            DELETE FROM handstamp.dead_letters
            WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5
              AND "offset" = $6
              AND closed_at IS NOT NULL"#)
        .bind(letter.consumer.0)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(offset),
        None => sql(r#"
            DELETE FROM handstamp.dead_letters
            WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL
              AND closed_at IS NOT NULL"#)
        .bind(letter.consumer.0)
        .bind(letter.source)
        .bind(letter.digest().as_slice()),
    };
    Ok(delete.persistent(false).execute(connection).await? == 1)
}

/// Sets the order key, entity and version of the message's open dead letter, where they are missing. A stored message
/// has them already, and its running handler may hold the row.
async fn complete_order<DB: Store>(
    connection: &mut DB::Connection,
    letter: &NewDeadLetter<'_>,
) -> sqlx::Result<()> {
    let (entity, version) = letter.sequence.unzip();
    let update = match letter.position {
        Some((partition, offset)) => sql(r#"
            UPDATE handstamp.dead_letters
            SET order_key = coalesce(order_key, $7), entity = coalesce(entity, $8),
                version = coalesce(version, $9),
                gained_order_key = gained_order_key OR (order_key IS NULL AND $7 IS NOT NULL)
            WHERE consumer = $1 AND cluster = $2 AND topic_id = $3 AND topic = $4 AND partition = $5
              AND "offset" = $6
              AND closed_at IS NULL AND reason <> 'stored'"#)
        .bind(letter.consumer.0)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(offset)
        .bind(letter.order_key)
        .bind(entity)
        .bind(version),
        None => sql(r#"
            UPDATE handstamp.dead_letters
            SET order_key = coalesce(order_key, $4), entity = coalesce(entity, $5),
                version = coalesce(version, $6),
                gained_order_key = gained_order_key OR (order_key IS NULL AND $4 IS NOT NULL)
            WHERE consumer = $1 AND source = $2 AND payload_digest = $3 AND "offset" IS NULL
              AND closed_at IS NULL
              AND reason <> 'stored'"#)
        .bind(letter.consumer.0)
        .bind(letter.source)
        .bind(letter.digest().as_slice())
        .bind(letter.order_key)
        .bind(entity)
        .bind(version),
    };
    update.persistent(false).execute(connection).await.map(drop)
}
