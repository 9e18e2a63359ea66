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

enum BatchLock<DB: Store> {
    Shards(Transaction<DB>),
    Lease { pool: Pool<DB>, holder: Uuid },
}

impl<DB: Store> Held<DB> {
    /// Locks the next events. Returns `None` if there are none or other relays hold them.
    ///
    /// # Errors
    /// `Environment`.
    pub async fn next(pool: &Pool<DB>, destination: &str) -> Result<Option<Self>, Failure> {
        // The outbox is usually empty, so check before opening a transaction.
        let mut connection = acquire(pool).await?;
        if !within(DB::STATEMENT_TIMEOUT, DB::has_events(&mut connection, destination))
            .await
            .map_err(unread)?
        {
            return Ok(None);
        }
        drop(connection);
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let connection = transaction.connection();
        let holder = Uuid::now_v7();
        let shards =
            within(DB::STATEMENT_TIMEOUT, DB::hold_shards(connection, destination)).await.map_err(unread)?;
        // Read only after locking, because another relay may have just sent the events.
        let events = within(DB::STATEMENT_TIMEOUT, async {
            if shards.is_none() && !DB::take_relay_lease(connection, destination, holder).await? {
                return Ok(Vec::new());
            }
            DB::waiting_events(connection, destination, shards.as_deref().unwrap_or_default()).await
        });
        let events = events.await.map_err(unread)?;
        if events.is_empty() {
            // Dropping the transaction would close its connection.
            transaction.rollback().await.map_err(unread)?;
            return Ok(None);
        }
        let lock = if shards.is_some() {
            BatchLock::Shards(transaction)
        } else {
            transaction.commit().await?;
            BatchLock::Lease { pool: pool.clone(), holder }
        };
        Ok(Some(Self { lock, destination: destination.to_owned(), events }))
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
        for event in refused {
            within(DB::STATEMENT_TIMEOUT, DB::put_off_event(connection, destination, event))
                .await
                .map_err(failed)?;
        }
        transaction.commit().await
    }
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

    /// Returns whether there are events to send.
    fn has_events(
        connection: &mut Self::Connection,
        destination: &str,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Locks some shards that have events until the transaction ends. Skips locked shards. Returns `None` if the
    /// destination has no shards.
    fn hold_shards(
        connection: &mut Self::Connection,
        destination: &str,
    ) -> impl Future<Output = sqlx::Result<Option<Vec<i16>>>> + Send;

    /// Returns the next events in write order, except those blocked by a refused event.
    fn waiting_events(
        connection: &mut Self::Connection,
        destination: &str,
        shards: &[i16],
    ) -> impl Future<Output = sqlx::Result<Vec<WaitingEvent>>> + Send;

    /// Deletes events by shard and row id.
    fn forget_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records why an event was refused and schedules its retry.
    fn put_off_event(
        connection: &mut Self::Connection,
        destination: &str,
        event: &RefusedEvent,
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
