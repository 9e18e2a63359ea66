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
mod bulk;
mod by_id;
mod depth;
mod position;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub mod publish;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod reads;
mod relay_leases;
pub mod route;
mod shards;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
mod writer;

use std::collections::HashMap;

use sha2::{Digest, Sha256};
use sqlx::Pool;
use uuid::Uuid;

use self::by_id::{BY_ID, bind_events};
pub use self::depth::{Depth, depth, depths};
pub use self::position::RelayPosition;
use self::position::has_shards;
pub use self::writer::EventWriter;
use crate::db::{Dialect, FromRow, Row, Timed as _, acquire, expand, sql};
use crate::failure::Failure;
use crate::transaction::standby::STANDBY;
use crate::transaction::{Connections, Transaction, TransactionStore};
use handstamp_core::message::Headers;
pub use handstamp_core::sink::{KAFKA, NewEvent};
use handstamp_flow::Millis;
use handstamp_flow::relay::{EventRow, OutboxKey, RoundShape};
pub use handstamp_flow::relay::{Read, Readiness, Round};

/// The relay's statements.
pub trait OutboxStore: TransactionStore {
    /// Runs one of a round's reads. `floors` has the lowest id of each shard, if that is known.
    fn read_outbox<T: FromRow + Send>(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        read: &Read,
        floors: &[i64],
    ) -> impl Future<Output = sqlx::Result<Vec<T>>> + Send;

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
    /// The event to send.
    pub event: NewEvent,
}

impl FromRow for WaitingEvent {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let headers = Headers::from_encoded(row.at::<Vec<u8>>(7)?.into());
        let event = NewEvent {
            event_id: row.at(3)?,
            topic: row.at(4)?,
            key: row.at(5)?,
            payload: row.at(6)?,
            headers,
        };
        Ok(Self { shard: row.at(0)?, cluster: row.at(1)?, id: row.at(2)?, event })
    }
}

impl FromRow for OutboxKey {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { shard: row.at(0)?, topic: row.at(1)?, value: row.at(2)? })
    }
}

impl FromRow for EventRow {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let readiness = match row.at::<Option<String>>(6)? {
            None => Readiness::Ready,
            Some(_) if row.at(5)? => Readiness::Deferred,
            Some(error) if error.starts_with(UNANSWERED) => Readiness::Unanswered,
            Some(_) => Readiness::Refused,
        };
        let bytes = usize::try_from(row.at::<i64>(4)?).unwrap_or_default();
        Ok(Self { key: OutboxKey::from_row(row)?, id: row.at(3)?, bytes, readiness })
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
    /// The same events, as the round-robin knows them.
    pub rows: Vec<EventRow>,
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
    /// It found only blocked keys or missing shards, and the next round continues the search.
    Unfinished,
}

enum BatchLock<DB: TransactionStore> {
    Shards(Transaction<DB>),
    Lease { connections: Connections<DB>, holder: Uuid },
}

impl<DB: OutboxStore> LockedEvents<DB> {
    /// Locks a round's events.
    pub async fn next(
        pool: &Pool<DB>,
        destination: &str,
        round: &Round,
    ) -> Result<Result<Self, NotLocked>, Failure> {
        Self::next_above(&Connections::of(pool), destination, round, &mut RelayPosition::default(), Millis(0))
            .await
    }

    /// Like [`Self::next`], for a relay that remembers where its events start.
    pub async fn next_above(
        connections: &Connections<DB>,
        destination: &str,
        round: &Round,
        position: &mut RelayPosition,
        now: Millis,
    ) -> Result<Result<Self, NotLocked>, Failure> {
        // Reads must not hold SQLite's only write lock, so they run outside the transaction there.
        let (pool, mut located) = (connections.pool(), None);
        if DB::WRITERS == 1 {
            match position
                .locate::<DB>(&mut *acquire(pool).await?, destination, round, now)
                .timed::<DB>(READING)
                .await?
            {
                (shards, None) if shards.is_empty() => return Ok(Err(NotLocked::Empty)),
                found => located = Some(found),
            }
        }
        let mut transaction = Transaction::begin_search(connections).await?;
        let (connection, holder) = (transaction.connection(), Uuid::now_v7());
        let (ready, mut probe) = match located {
            Some(found) => found,
            None => position.locate::<DB>(connection, destination, round, now).timed::<DB>(READING).await?,
        };
        let cause = if ready.is_empty() && probe.is_none() { NotLocked::Empty } else { NotLocked::Busy };
        let ready_count = ready.len();
        let of_probe = Vec::from_iter(probe.as_ref().map(|row| row.key.shard));
        let mut locked = lock::<DB>(connection, destination, round, holder, of_probe).await?;
        if locked.shards.is_empty() {
            (probe, locked) = (None, lock::<DB>(connection, destination, round, holder, ready).await?);
        }
        let LockedShards { shards, has_standby } = locked;
        // A missing shard looks like one that another relay holds.
        if has_shards::<DB>(destination)
            && shards.len() < ready_count.min(shards::PER_ROUND.into())
            && shards::restore::<DB>(connection).timed::<DB>("restoring the rows of outbox_shards").await?
        {
            return transaction.commit().await.map(|()| Err(NotLocked::Unfinished));
        }
        if shards.is_empty() {
            // Dropping the transaction would close its connection.
            return transaction.rollback().await.map(|()| Err(cause)).map_err(unread);
        }
        let (mut pooled, mut open) = (None, None);
        let mut connection = if DB::WRITERS == 1 {
            transaction.commit().await?;
            &mut **pooled.insert(acquire(pool).await?)
        } else {
            open.insert(transaction).connection()
        };
        // Read only after locking, because another relay may have just sent the events.
        let (mut rows, mut shape) = match probe {
            Some(row) => {
                (vec![row], RoundShape { depth: 1, has_more: true, is_probe: true, has_other_shards: false })
            }
            None => {
                position.select::<DB>(connection, destination, round, &shards).timed::<DB>(READING).await?
            }
        };
        shape.has_other_shards = shards.len() < ready_count;
        // The standby may lack these events, and has them once the shards' locks have committed. A lease commits below anyway.
        if has_standby && !rows.is_empty() {
            if let Some(transaction) = open.take() {
                transaction.commit().await?;
            }
            connection = open.insert(Transaction::begin_search(connections).await?).connection();
            let kept = lock::<DB>(connection, destination, round, holder, shards).await?.shards;
            shape.has_other_shards |= rows.iter().any(|row| !kept.contains(&row.key.shard));
            rows.retain(|row| kept.contains(&row.key.shard));
        }
        let (events, rows) = load::<DB>(connection, destination, rows).timed::<DB>(READING).await?;
        drop(pooled);
        if let Some(transaction) = open.take_if(|_| !has_shards::<DB>(destination)) {
            transaction.commit().await?;
        }
        let lock = open
            .map_or_else(|| BatchLock::Lease { connections: connections.clone(), holder }, BatchLock::Shards);
        let locked = Self { lock, destination: destination.to_owned(), events, rows, shape };
        if locked.events.is_empty() {
            let has_more = shape.has_more || shape.has_other_shards;
            let cause = if has_more { NotLocked::Unfinished } else { NotLocked::Empty };
            return locked.done(&[], &[]).await.map(|()| Err(cause));
        }
        Ok(Ok(locked))
    }

    /// Like [`route::agree`], while the events are locked.
    pub async fn agree_route(&mut self, own: route::OwnRoute<'_>) -> Result<route::Agreement, Failure> {
        match &mut self.lock {
            BatchLock::Shards(transaction) => {
                route::agree_on::<DB>(transaction.connection(), &self.destination, own).await
            }
            BatchLock::Lease { connections, .. } => {
                route::agree(connections.pool(), &self.destination, own).await
            }
        }
    }

    /// Deletes the sent events and schedules retries for the refused ones.
    /// After an error, all events may be sent again.
    pub async fn done(self, sent: &[(i16, i64)], refused: &[RefusedEvent]) -> Result<(), Failure> {
        let (mut transaction, holder) = match self.lock {
            BatchLock::Shards(transaction) => (transaction, None),
            BatchLock::Lease { connections, holder } => {
                (Transaction::begin_search(&connections).await?, Some(holder))
            }
        };
        let (connection, destination) = (transaction.connection(), &self.destination);
        if let Some(holder) = holder {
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

#[derive(Default)]
struct LockedShards {
    shards: Vec<i16>,
    /// Whether their transaction stays open during the send, although commits wait for a synchronous standby.
    has_standby: bool,
}

/// Locks the first free ones of these shards, or leases a destination that has only one. Returns those that it got.
async fn lock<DB: OutboxStore>(
    connection: &mut DB::Connection,
    destination: &str,
    round: &Round,
    holder: Uuid,
    shards: Vec<i16>,
) -> Result<LockedShards, Failure> {
    const LOCK: &str = "
        SELECT shard, {has_standby} FROM handstamp.outbox_shards WHERE shard = ANY ($1)
        ORDER BY array_position($1, shard) LIMIT $2 FOR UPDATE SKIP LOCKED";
    if shards.is_empty() {
        Ok(LockedShards::default())
    } else if has_shards::<DB>(destination) {
        let locked: Vec<(i16, bool)> = sql(expand!(LOCK, STANDBY))
            .bind_list(shards)
            .bind(i64::from(round.size).min(shards::PER_ROUND.into()))
            .fetch_all(connection)
            .timed::<DB>(READING)
            .await?;
        let has_standby = locked.iter().any(|&(_, has_standby)| has_standby);
        Ok(LockedShards { shards: locked.into_iter().map(|(shard, _)| shard).collect(), has_standby })
    } else {
        let is_leased =
            relay_leases::take::<DB>(connection, destination, holder).timed::<DB>(READING).await?;
        Ok(LockedShards { shards: if is_leased { shards } else { Vec::new() }, has_standby: false })
    }
}

/// Reads the content of these events, in their order. Leaves out those that have been deleted.
async fn load<DB: OutboxStore>(
    connection: &mut DB::Connection,
    destination: &str,
    rows: Vec<EventRow>,
) -> sqlx::Result<(Vec<WaitingEvent>, Vec<EventRow>)> {
    let statement = match destination {
        KAFKA => sql(expand!(
            "{select_events}",
            BY_ID,
            &[("columns", "shard, cluster, id, event_id, topic, message_key, payload, headers")]
        ))
        .sqlite(
            "SELECT 0, cluster, id, event_id, topic, message_key, payload, headers FROM handstamp.outbox WHERE id {in $1}",
        ),
        _ => sql("
            SELECT 0::int2, NULL::text, id, event_id, topic, message_key, payload, headers FROM handstamp.sink_outbox
            WHERE id {in $1} ORDER BY id"),
    };
    let chosen = rows.iter().map(|row| (row.key.shard, row.id)).collect();
    let events: Vec<WaitingEvent> = bind_events::<DB>(statement, chosen).fetch_all(connection).await?;
    let mut events: HashMap<_, _> =
        events.into_iter().map(|event| ((event.shard, event.id), event)).collect();
    Ok(rows.into_iter().filter_map(|row| Some((events.remove(&(row.key.shard, row.id))?, row))).unzip())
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
