//! The outbox: events that a relay sends after their commit. [`handstamp_flow::relay`] decides their order.
//!
//! 1. **An event commits with the writes that it announces.** Checked by `published_events_commit_with_the_message`.
//! 2. **One relay at a time sends a topic and key**, or their order would be lost. It locks their shard (Kafka on PostgreSQL)
//!    or leases the whole destination. Checked by `two_relays_do_not_publish_an_event_twice`.
//! 3. **The relay deletes sent events, and skips only ids that can no longer commit**, because ids commit out of order.
//!    Checked by `c28_a_late_commit_is_relayed_and_blocks_nothing`.
//! 4. **A refused event blocks later events with its key**, except those in flight, so that they cannot overtake it.
//!    Checked by `no_event_passes_one_of_its_key_that_the_topic_has_begun_to_refuse`.

pub mod admin;
mod depth;
mod position;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub mod publish;
mod relay_leases;
pub mod route;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
mod writer;

use sha2::{Digest, Sha256};
use sqlx::Pool;
use uuid::Uuid;

pub use self::depth::{Depth, depth, depths};
pub use self::position::RelayPosition;
pub use self::writer::EventWriter;
use crate::db::{Dialect, FromRow, Row, Syntax, Timed as _, acquire, prepare_search};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use handstamp_core::message::Headers;
pub use handstamp_core::sink::{KAFKA, NewEvent};
use handstamp_flow::Millis;
use handstamp_flow::relay::{EventRow, RoundShape};
pub use handstamp_flow::relay::{Read, Readiness, Round};

/// The relay's statements.
pub trait OutboxStore: TransactionStore {
    /// Returns whether a round selects any event. It may count blocked events.
    fn has_events(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Runs one of a round's reads. Each shard's events end at about `bytes` of payload.
    fn waiting_events(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> impl Future<Output = sqlx::Result<Vec<WaitingEvent>>> + Send;

    /// Deletes events by shard and row id.
    fn delete_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records why events were refused and schedules their retries.
    fn defer_events(
        connection: &mut Self::Connection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks some shards that have events for a round until the transaction ends, starting at `first`. Skips locked
    /// shards. Returns `None` if the destination has no shards.
    fn lock_free_shards(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        floors: &[i64],
        first: i16,
    ) -> impl Future<Output = sqlx::Result<Option<Vec<i16>>>> + Send;

    /// Locks the shards of these outbox events, waiting for a relay that holds them.
    fn lock_shards(
        connection: &mut Self::Connection,
        ids: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}

const READING: &str = "reading the outbox";

/// Starts the stored error of an event that is blocked because it gets no answer. Relays recognise the event by it.
pub const UNANSWERED: &str = "the broker does not answer for this event, although it accepts others: ";

/// An event that is still to be sent.
#[derive(Clone, Debug)]
pub struct WaitingEvent {
    /// The row id, which increases within a shard.
    pub id: i64,
    pub shard: i16,
    /// The Kafka cluster that it was written for, if that is known.
    pub cluster: Option<String>,
    /// Whether the round may send it. A blocked event may lack its payload.
    pub readiness: Readiness,
    /// The event to send.
    pub event: NewEvent,
}

impl WaitingEvent {
    /// Returns what the relay's scheduling needs to know about it.
    #[must_use]
    pub fn row(&self) -> EventRow<'_> {
        let Self { id, shard, readiness, ref event, .. } = *self;
        let key = event.key.as_deref().unwrap_or(event.event_id.as_bytes());
        let bytes = event.payload.as_ref().map_or(0, Vec::len);
        EventRow { shard, id, topic: &event.topic, key, bytes, readiness }
    }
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
        let readiness = if row.get("is_passed")? {
            Readiness::Passed
        } else if row.get("is_blocked")? {
            Readiness::Blocked
        } else if row.get::<Option<String>>("error")?.is_some_and(|error| error.starts_with(UNANSWERED)) {
            Readiness::Unanswered
        } else {
            Readiness::Ready
        };
        Ok(Self { id: row.get("id")?, shard: row.at(0)?, cluster: row.get("cluster")?, readiness, event })
    }
}

/// An event that the broker refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedEvent {
    pub shard: i16,
    pub id: i64,
    pub error: String,
    /// The retry delay in seconds. Later events with the same topic and key wait too.
    pub retry_in_seconds: i32,
}

/// A batch of events locked against other relays. If it is dropped, a lease remains until it expires.
pub struct LockedEvents<DB: TransactionStore> {
    lock: BatchLock<DB>,
    destination: String,
    /// The events. Those of one key are in the order they were written.
    pub events: Vec<WaitingEvent>,
    /// What the scheduler learns from them.
    pub shape: RoundShape,
}

/// Why a relay got no events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotLocked {
    /// None can be sent now.
    Empty,
    /// Other relays hold them.
    Busy,
}

enum BatchLock<DB: TransactionStore> {
    Shards(Transaction<DB>),
    Lease { pool: Pool<DB>, holder: Uuid },
}

impl<DB: OutboxStore> LockedEvents<DB> {
    /// Locks a round's events.
    pub async fn next(
        pool: &Pool<DB>,
        destination: &str,
        round: &Round,
    ) -> Result<Result<Self, NotLocked>, Failure> {
        Self::next_above(pool, destination, round, &mut RelayPosition::default(), Millis(0)).await
    }

    /// Like [`Self::next`], for a relay that remembers where its events start.
    pub async fn next_above(
        pool: &Pool<DB>,
        destination: &str,
        round: &Round,
        position: &mut RelayPosition,
        now: Millis,
    ) -> Result<Result<Self, NotLocked>, Failure> {
        // Check before taking the database's only write lock.
        if DB::WRITERS == 1 {
            let connection = &mut *acquire(pool).await?;
            let has_events = async {
                let floors = position.locate::<DB>(connection, destination, round, now).await?;
                DB::has_events(connection, destination, round, &floors.unwrap_or_default()).await
            };
            if !has_events.timed::<DB>(READING).await? {
                return Ok(Err(NotLocked::Empty));
            }
        }
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let (connection, holder) = (transaction.connection(), Uuid::now_v7());
        let shards = match lock::<DB>(connection, destination, round, holder, position, now)
            .timed::<DB>(READING)
            .await?
        {
            Ok(shards) => shards,
            // Dropping the transaction would close its connection.
            Err(cause) => return transaction.rollback().await.map(|()| Err(cause)).map_err(unread),
        };
        let in_flight =
            |lock, (events, shape)| Self { lock, destination: destination.to_owned(), events, shape };
        let lease = BatchLock::Lease { pool: pool.clone(), holder };
        // Read only after locking, because another relay may have just sent the events.
        if DB::WRITERS == 1 {
            // The read may pass a large backlog, and must not hold the database's only write lock meanwhile.
            transaction.commit().await?;
            let selected =
                position.select::<DB>(&mut *acquire(pool).await?, destination, None, round).await?;
            let in_flight = in_flight(lease, selected);
            if in_flight.events.is_empty() {
                return in_flight.done(&[], &[]).await.map(|()| Err(NotLocked::Empty));
            }
            return Ok(Ok(in_flight));
        }
        let selected = match &shards {
            Some(shards) => {
                position.select_from_any::<DB>(connection, destination, shards.clone(), round).await?
            }
            None => position.select::<DB>(connection, destination, None, round).await?,
        };
        if selected.0.is_empty() {
            transaction.rollback().await.map_err(unread)?;
            return Ok(Err(NotLocked::Empty));
        }
        if shards.is_some() {
            return Ok(Ok(in_flight(BatchLock::Shards(transaction), selected)));
        }
        transaction.commit().await?;
        Ok(Ok(in_flight(lease, selected)))
    }

    /// Like [`route::agree`], while the events are locked.
    pub async fn agree_route(&mut self, own: route::OwnRoute<'_>) -> Result<route::Agreement, Failure> {
        match &mut self.lock {
            BatchLock::Shards(transaction) => {
                route::agree_on::<DB>(transaction.connection(), &self.destination, own).await
            }
            BatchLock::Lease { pool, .. } => route::agree(pool, &self.destination, own).await,
        }
    }

    /// Deletes the sent events and schedules retries for the refused ones.
    /// After an error, all events may be sent again.
    pub async fn done(self, sent: &[(i16, i64)], refused: &[RefusedEvent]) -> Result<(), Failure> {
        let (mut transaction, holder) = match self.lock {
            BatchLock::Shards(transaction) => (transaction, None),
            BatchLock::Lease { pool, holder } => {
                (Transaction::begin(&pool, HOUSEKEEPING).await?, Some(holder))
            }
        };
        let (connection, destination) = (transaction.connection(), &self.destination);
        if let Some(holder) = holder {
            prepare_search::<DB>(connection).timed::<DB>("recording published events").await?;
            relay_leases::release::<DB>(connection, destination, holder).await?;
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

/// Locks shards and returns them, or leases a destination that has none.
async fn lock<DB: OutboxStore>(
    connection: &mut DB::Connection,
    destination: &str,
    round: &Round,
    holder: Uuid,
    position: &mut RelayPosition,
    now: Millis,
) -> sqlx::Result<Result<Option<Vec<i16>>, NotLocked>> {
    match DB::SYNTAX {
        Syntax::Postgres => {
            prepare_search::<DB>(connection).await?;
            let Some(floors) = position.locate::<DB>(connection, destination, round, now).await? else {
                return Ok(Err(NotLocked::Empty));
            };
            let shards = DB::lock_free_shards(
                connection,
                destination,
                round,
                &floors,
                position.round_robin.first_shard(round),
            )
            .await?;
            if shards.as_ref().is_some_and(|shards| !shards.is_empty()) {
                return Ok(Ok(shards));
            }
            if !DB::has_events(connection, destination, round, &floors).await? {
                return Ok(Err(NotLocked::Empty));
            }
            if shards.is_some() {
                return Ok(Err(NotLocked::Busy));
            }
        }
        Syntax::Sqlite => {}
    }
    Ok(relay_leases::take::<DB>(connection, destination, holder)
        .await?
        .then_some(None)
        .ok_or(NotLocked::Busy))
}

/// Derives the id of the `number`th event published for a message. It is the same on every delivery.
pub(crate) fn event_id(consumer: &str, seed: &[u8], number: u32) -> Uuid {
    let mut digest = Sha256::new();
    // NUL is a safe separator because consumer names cannot contain it.
    digest.update(consumer);
    digest.update([0]);
    digest.update(number.to_be_bytes());
    digest.update(seed);
    let digest: [u8; 32] = digest.finalize().into();
    let first = digest.first_chunk().copied().unwrap_or_default();
    uuid::Builder::from_custom_bytes(first).into_uuid()
}

fn unread(error: sqlx::Error) -> Failure {
    Failure::environment(READING, error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use handstamp_core::key::Key;

    #[test]
    fn event_ids_are_derived_from_the_message() {
        let key = Key::text("evt-1").unwrap().stored();
        let first = event_id("wallet", &key, 0);
        assert_eq!(first, event_id("wallet", &key, 0));
        let others = [
            event_id("wallet", &key, 1),
            event_id("other", &key, 0),
            event_id("wallet", &Key::text("evt-2").unwrap().stored(), 0),
        ];
        assert!(!others.contains(&first), "{first} {others:?}");
        assert_eq!(first.get_version_num(), 8);
    }
}
