//! The outbox: events that handlers write in the inbox transaction, and that a relay sends after the commit.
//!
//! The relay deletes sent events and keeps no cursor, so it cannot miss a transaction that commits late. To preserve the
//! order of a topic and key, it locks their shard (Kafka on PostgreSQL) or leases the whole destination. A refused
//! event blocks later events with its key, except those already in flight.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};
use sqlx::{Database, Pool};
use uuid::Uuid;

use super::Store;
use super::consumers::ConsumerId;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use crate::failure::Failure;
use handstamp_core::key::Key;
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
    pub again_in: i32,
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
pub struct Held<DB: Store> {
    lock: BatchLock<DB>,
    destination: String,
    /// The events, in the order they were written.
    pub events: Vec<WaitingEvent>,
}

/// Why a relay got no events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotHeld {
    /// None can be sent now.
    Empty,
    /// Other relays hold them.
    Busy,
}

enum BatchLock<DB: Store> {
    Shards(Transaction<DB>),
    Lease { pool: Pool<DB>, holder: Uuid },
}

impl<DB: Store> Held<DB> {
    /// Locks a round's events.
    ///
    /// # Errors
    /// `Environment` or `CommitUnknown`.
    pub async fn next(
        pool: &Pool<DB>,
        destination: &str,
        round: &Round,
    ) -> Result<Result<Self, NotHeld>, Failure> {
        // The outbox is usually empty, so check before opening a transaction.
        let mut connection = acquire(pool).await?;
        if !within(DB::STATEMENT_TIMEOUT, DB::has_events(&mut connection, destination, round))
            .await
            .map_err(unread)?
        {
            return Ok(Err(NotHeld::Empty));
        }
        drop(connection);
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let (connection, holder) = (transaction.connection(), Uuid::now_v7());
        let shards = within(DB::STATEMENT_TIMEOUT, DB::hold_shards(connection, destination, round))
            .await
            .map_err(unread)?;
        let is_locked = match &shards {
            Some(shards) => !shards.is_empty(),
            None => within(DB::STATEMENT_TIMEOUT, DB::take_relay_lease(connection, destination, holder))
                .await
                .map_err(unread)?,
        };
        if !is_locked {
            // Dropping the transaction would close its connection.
            transaction.rollback().await.map_err(unread)?;
            return Ok(Err(NotHeld::Busy));
        }
        let held = |lock, events| Self { lock, destination: destination.to_owned(), events };
        let lease = BatchLock::Lease { pool: pool.clone(), holder };
        // Read only after locking, because another relay may have just sent the events.
        if DB::WRITERS == 1 {
            // The read may pass a large backlog, and must not hold the database's only write lock meanwhile.
            transaction.commit().await?;
            let held = held(lease, read::<DB>(&mut *acquire(pool).await?, destination, &[], round).await?);
            if held.events.is_empty() {
                return held.done(&[], &[]).await.map(|()| Err(NotHeld::Empty));
            }
            return Ok(Ok(held));
        }
        let events =
            read::<DB>(connection, destination, shards.as_deref().unwrap_or_default(), round).await?;
        if events.is_empty() {
            transaction.rollback().await.map_err(unread)?;
            return Ok(Err(NotHeld::Empty));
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
        let failed = |error| Failure::environment("recording published events", error);
        let (mut transaction, holder) = match self.lock {
            BatchLock::Shards(transaction) => (transaction, None),
            BatchLock::Lease { pool, holder } => {
                (Transaction::begin(&pool, HOUSEKEEPING).await?, Some(holder))
            }
        };
        let (connection, destination) = (transaction.connection(), &self.destination);
        if let Some(holder) = holder {
            within(DB::STATEMENT_TIMEOUT, DB::release_relay_lease(connection, holder))
                .await
                .map_err(failed)?;
        }
        within(DB::STATEMENT_TIMEOUT, DB::forget_events(connection, destination, sent))
            .await
            .map_err(failed)?;
        if !refused.is_empty() {
            within(DB::STATEMENT_TIMEOUT, DB::put_off_events(connection, destination, refused))
                .await
                .map_err(failed)?;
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
    let events = DB::waiting_events(connection, destination, shards, round);
    within(DB::STATEMENT_TIMEOUT, events).await.map_err(unread)
}

/// Returns the backlog for Kafka.
///
/// # Errors
/// `Environment`.
pub async fn depth<DB: Store>(pool: &Pool<DB>) -> Result<Depth, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::outbox_depth(&mut connection)).await.map_err(unread)
}

/// Returns the backlog of each destination that has events.
///
/// # Errors
/// `Environment`.
pub async fn depths<DB: Store>(pool: &Pool<DB>) -> Result<BTreeMap<String, Depth>, Failure> {
    let kafka = (KAFKA.to_owned(), depth(pool).await?);
    let rows =
        within(DB::STATEMENT_TIMEOUT, DB::sink_depths(&mut *acquire(pool).await?)).await.map_err(unread)?;
    let sinks =
        rows.into_iter().map(|(name, events, refused, oldest)| (name, Depth { events, refused, oldest }));
    Ok(sinks.chain([kafka]).filter(|(_, depth)| depth.events > 0).collect())
}

/// Derives the id of the `number`th event published for a message. It is the same on every delivery.
pub(super) fn event_id(consumer: &str, key: &Key, number: u32) -> Uuid {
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

/// A destination, followed by the fields of [`Depth`].
pub type DepthRow = (String, i64, i64, Option<i64>);

/// The SQL for the outbox.
pub trait OutboxStore: Database {
    /// Writes an event.
    fn write_event(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        destination: &str,
        event: &NewEvent,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns whether a round selects any event. It may count blocked events.
    fn has_events(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Locks some shards that have events for a round until the transaction ends. Skips locked shards. Returns `None`
    /// if the destination has no shards.
    fn hold_shards(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
    ) -> impl Future<Output = sqlx::Result<Option<Vec<i16>>>> + Send;

    /// Returns a round's events in write order, except those blocked by a refused event.
    fn waiting_events(
        connection: &mut Self::Connection,
        destination: &str,
        shards: &[i16],
        round: &Round,
    ) -> impl Future<Output = sqlx::Result<Vec<WaitingEvent>>> + Send;

    /// Deletes events by shard and row id.
    fn forget_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records why events were refused and schedules their retries.
    fn put_off_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the backlog for Kafka.
    fn outbox_depth(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<Depth>> + Send;

    /// Returns the backlogs of the other destinations.
    fn sink_depths(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<DepthRow>>> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_published_events_are_those_of_the_message_and_pinned() {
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
