//! The outbox: events that handlers write in the inbox transaction, and that a relay sends after the commit.
//!
//! The relay deletes sent events and keeps no cursor, so it cannot miss a transaction that commits late. To preserve the
//! order of a topic and key, it locks their shard (Kafka on PostgreSQL) or leases the whole destination. A refused
//! event blocks later events with its key, except those already in flight.

pub mod admin;
mod relay_leases;

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};
use sqlx::Pool;
use uuid::Uuid;

use super::Store;
use super::consumers::ConsumerId;
use super::dialect::Dialect;
use super::id_sequences;
use super::sql::{FromRow, Row, Timed as _, sql};
use super::transaction::{HOUSEKEEPING, Transaction, acquire};
use crate::failure::Failure;
use handstamp_core::key::Key;
use handstamp_core::message::Headers;
pub use handstamp_core::sink::{KAFKA, NewEvent};
pub use handstamp_flow::relay::Round;

/// An event that is still to be sent.
#[derive(Clone, Debug)]
pub struct WaitingEvent {
    /// The row id, which increases within a shard.
    pub id: i64,
    /// Its shard.
    pub shard: i16,
    /// The event to send.
    pub event: NewEvent,
}

impl FromRow for WaitingEvent {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let headers = Headers::from_encoded(row.get::<Vec<u8>>("headers")?.into());
        let event = NewEvent {
            event_id: row.get("event_id")?,
            topic: row.get("topic")?,
            key: row.get("message_key")?,
            payload: row.get("payload")?,
            headers,
        };
        Ok(Self { id: row.get("id")?, shard: row.at(0)?, event })
    }
}

/// An event that the broker refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedEvent {
    /// Its shard.
    pub shard: i16,
    /// The row id.
    pub id: i64,
    /// The error text.
    pub error: String,
    /// The retry delay in seconds. Later events with the same topic and key wait too.
    pub retry_in_seconds: i32,
}

/// The outbox backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// The number of events, capped at 100,000.
    pub events: i64,
    /// How many of them the broker refused, up to 100,000.
    pub refused: i64,
    /// When the oldest was written, in Unix seconds.
    pub oldest: Option<i64>,
}

/// A batch of events locked against other relays. If it is dropped, a lease remains until it expires.
pub struct LockedEvents<DB: Store> {
    lock: BatchLock<DB>,
    destination: String,
    /// The events, in the order they were written.
    pub events: Vec<WaitingEvent>,
}

/// Why a relay got no events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotLocked {
    /// None can be sent now.
    Empty,
    /// Other relays hold them.
    Busy,
}

enum BatchLock<DB: Store> {
    Shards(Transaction<DB>),
    Lease { pool: Pool<DB>, holder: Uuid },
}

impl<DB: Store> LockedEvents<DB> {
    /// Locks a round's events.
    ///
    /// # Errors
    /// `Environment` or `CommitUnknown`.
    pub async fn next(
        pool: &Pool<DB>,
        destination: &str,
        round: &Round,
    ) -> Result<Result<Self, NotLocked>, Failure> {
        // The outbox is usually empty, so check before opening a transaction.
        let mut connection = acquire(pool).await?;
        if !DB::has_events(&mut connection, destination, round).timed::<DB>("reading the outbox").await? {
            return Ok(Err(NotLocked::Empty));
        }
        drop(connection);
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let (connection, holder) = (transaction.connection(), Uuid::now_v7());
        let shards =
            DB::hold_shards(connection, destination, round).timed::<DB>("reading the outbox").await?;
        let is_locked = match &shards {
            Some(shards) => !shards.is_empty(),
            None => relay_leases::take::<DB>(connection, destination, holder).await?,
        };
        if !is_locked {
            // Dropping the transaction would close its connection.
            transaction.rollback().await.map_err(unread)?;
            return Ok(Err(NotLocked::Busy));
        }
        let held = |lock, events| Self { lock, destination: destination.to_owned(), events };
        let lease = BatchLock::Lease { pool: pool.clone(), holder };
        // Read only after locking, because another relay may have just sent the events.
        if DB::WRITERS == 1 {
            // The read may pass a large backlog, and must not hold the database's only write lock meanwhile.
            transaction.commit().await?;
            let held = held(lease, read::<DB>(&mut *acquire(pool).await?, destination, &[], round).await?);
            if held.events.is_empty() {
                return held.done(&[], &[]).await.map(|()| Err(NotLocked::Empty));
            }
            return Ok(Ok(held));
        }
        let events =
            read::<DB>(connection, destination, shards.as_deref().unwrap_or_default(), round).await?;
        if events.is_empty() {
            transaction.rollback().await.map_err(unread)?;
            return Ok(Err(NotLocked::Empty));
        }
        if shards.is_some() {
            return Ok(Ok(held(BatchLock::Shards(transaction), events)));
        }
        transaction.commit().await?;
        Ok(Ok(held(lease, events)))
    }

    /// Deletes the sent events and schedules retries for the refused ones.
    ///
    /// # Errors
    /// `Environment` or `CommitUnknown`. All events may then be sent again.
    pub async fn done(self, sent: &[(i16, i64)], refused: &[RefusedEvent]) -> Result<(), Failure> {
        let (mut transaction, holder) = match self.lock {
            BatchLock::Shards(transaction) => (transaction, None),
            BatchLock::Lease { pool, holder } => {
                (Transaction::begin(&pool, HOUSEKEEPING).await?, Some(holder))
            }
        };
        let (connection, destination) = (transaction.connection(), &self.destination);
        if let Some(holder) = holder {
            relay_leases::release::<DB>(connection, holder).await?;
        }
        DB::delete_events(connection, destination, sent).timed::<DB>("recording published events").await?;
        if !refused.is_empty() {
            DB::defer_events(connection, destination, refused)
                .timed::<DB>("recording published events")
                .await?;
        }
        transaction.commit().await
    }
}

async fn read<DB: Store>(
    connection: &mut DB::Connection,
    destination: &str,
    shards: &[i16],
    round: &Round,
) -> Result<Vec<WaitingEvent>, Failure> {
    DB::waiting_events(connection, destination, shards, round).timed::<DB>("reading the outbox").await
}

/// Returns the backlog for Kafka.
///
/// # Errors
/// `Environment`.
pub async fn depth<DB: Store>(pool: &Pool<DB>) -> Result<Depth, Failure> {
    let (events, refused, oldest) = sql("
        SELECT (SELECT count(*) FROM (SELECT FROM handstamp.outbox LIMIT 100000) AS counted),
               (SELECT count(*) FROM (SELECT FROM handstamp.outbox WHERE retry_at IS NOT NULL LIMIT 100000)
                AS refused),
               (SELECT extract(epoch FROM min(first.written_at))::int8
                FROM handstamp.outbox_shards s,
                     LATERAL (SELECT written_at FROM handstamp.outbox o WHERE o.shard = s.shard
                              ORDER BY o.id LIMIT 1) AS first)")
    .sqlite(
        "SELECT (SELECT count(*) FROM (SELECT 1 FROM handstamp.outbox LIMIT 100000)),
                (SELECT count(retry_at) FROM (SELECT retry_at FROM handstamp.outbox
                                              ORDER BY id LIMIT 100000)),
                (SELECT written_at FROM handstamp.outbox ORDER BY id LIMIT 1)",
    )
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>("reading the outbox")
    .await?;
    Ok(Depth { events, refused, oldest })
}

/// Returns the backlog of each destination that has events.
///
/// # Errors
/// `Environment`.
pub async fn depths<DB: Store>(pool: &Pool<DB>) -> Result<BTreeMap<String, Depth>, Failure> {
    let kafka = (KAFKA.to_owned(), depth(pool).await?);
    // The recursion finds the destinations without scanning their backlogs.
    let sinks: Vec<SinkDepth> = sql("
        WITH RECURSIVE sinks (name) AS (
            SELECT min(destination) FROM handstamp.sink_outbox
            UNION ALL
            SELECT (SELECT min(destination) FROM handstamp.sink_outbox WHERE destination > name)
            FROM sinks WHERE name IS NOT NULL
        )
        SELECT name, count(*), count(retry_at), extract(epoch FROM min(written_at))::int8
        FROM sinks, LATERAL (SELECT retry_at, written_at FROM handstamp.sink_outbox
                             WHERE destination = name ORDER BY id LIMIT 100000) AS first
        GROUP BY name")
    .sqlite(
        "WITH RECURSIVE sinks (name) AS (
             SELECT min(destination) FROM handstamp.sink_outbox
             UNION ALL
             SELECT (SELECT min(destination) FROM handstamp.sink_outbox WHERE destination > name)
             FROM sinks WHERE name IS NOT NULL
         )
         SELECT name, count(*), count(retry_at), min(written_at)
         FROM sinks CROSS JOIN handstamp.sink_outbox
         WHERE id IN (SELECT id FROM handstamp.sink_outbox WHERE destination = name
                      ORDER BY id LIMIT 100000)
         GROUP BY name",
    )
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading the outbox")
    .await?;
    let sinks = sinks.into_iter().map(|sink| (sink.name, sink.depth));
    Ok(sinks.chain([kafka]).filter(|(_, depth)| depth.events > 0).collect())
}

struct SinkDepth {
    name: String,
    depth: Depth,
}

impl FromRow for SinkDepth {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            name: row.at(0)?,
            depth: Depth { events: row.at(1)?, refused: row.at(2)?, oldest: row.at(3)? },
        })
    }
}

/// Writes an event.
pub(crate) async fn write<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    destination: &str,
    event: &NewEvent,
) -> sqlx::Result<()> {
    for _ in 0..id_sequences::INSERT_ATTEMPTS {
        if insert::<DB>(connection, consumer, destination, event).await? {
            return Ok(());
        }
        id_sequences::repair_on::<DB>(connection).await?;
    }
    Err(id_sequences::unwritten("the outbox"))
}

/// Returns `false` if the row's id is taken.
async fn insert<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    destination: &str,
    event: &NewEvent,
) -> sqlx::Result<bool> {
    let insert = match destination {
        KAFKA => sql("
            INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
            VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT DO NOTHING")
        .sqlite(
            "INSERT INTO handstamp.outbox (consumer, event_id, topic, message_key, payload, headers)
             VALUES ($2, $3, $4, $5, $6, $7)",
        )
        .bind(event.shard()),
        sink => sql("
            INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload,
                                               headers)
            VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT DO NOTHING")
        .bind(sink),
    };
    insert
        .bind(consumer.0)
        .bind(&event.event_id)
        .bind(&event.topic)
        .bind(&event.key)
        .bind(&event.payload)
        .bind(event.headers.as_encoded())
        .execute(connection)
        .await
        .map(|rows| rows == 1)
}

/// Derives the id of the `number`th event published for a message. It is the same on every delivery.
pub(crate) fn event_id(consumer: &str, key: &Key, number: u32) -> Uuid {
    let mut digest = Sha256::new();
    // NUL is a safe separator because consumer names cannot contain it.
    digest.update(consumer);
    digest.update([0]);
    digest.update(number.to_be_bytes());
    digest.update(key.stored());
    let digest: [u8; 32] = digest.finalize().into();
    let first = digest.first_chunk().copied().unwrap_or_default();
    uuid::Builder::from_custom_bytes(first).into_uuid()
}

fn unread(error: sqlx::Error) -> Failure {
    Failure::environment("reading the outbox", error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_ids_are_derived_from_the_message() {
        let key = Key::text("evt-1").unwrap();
        let first = event_id("wallet", &key, 0);
        assert_eq!(first, event_id("wallet", &key, 0));
        let others = [
            event_id("wallet", &key, 1),
            event_id("other", &key, 0),
            event_id("wallet", &Key::text("evt-2").unwrap(), 0),
        ];
        assert!(!others.contains(&first), "{first} {others:?}");
        assert_eq!(first.get_version_num(), 8);
    }
}
