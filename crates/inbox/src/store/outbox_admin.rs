//! Operator access to the outbox.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use sqlx::{Database, Pool};

use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Store, audit};
use crate::failure::Failure;
use handstamp_core::message::Headers;

/// Stands for the consumer of the events that application code publishes. No consumer can have this name.
pub const APPLICATION: &str = "(application)";

/// How often a change checks whether a relay has released its lease.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Counts of one consumer's unpublished events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutboxCounts {
    /// All unpublished events, including refused and blocked ones.
    pub pending: u64,
    /// Events that the broker refused.
    pub refused: u64,
    /// Other events that wait behind a refused event with the same topic and key.
    pub blocked: u64,
    /// When the oldest event was written, in Unix seconds.
    pub oldest: Option<i64>,
}

/// One consumer's unpublished events for one destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backlog {
    pub consumer: String,
    pub destination: String,
    pub counts: OutboxCounts,
}

/// Selects the events that match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutboxFilter {
    /// Row IDs. Empty matches any.
    pub ids: Vec<i64>,
    /// The consumer that published the event.
    pub consumer: Option<String>,
    /// A sink's name, or `kafka`.
    pub destination: Option<String>,
    /// The destination topic.
    pub topic: Option<String>,
    /// Whether to match only events that the broker refused.
    pub refused_only: bool,
}

/// An unpublished event, without its headers and payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutboxEntry {
    /// The row ID.
    pub id: i64,
    /// The consumer that published the event.
    pub consumer: String,
    /// A sink's name, or `kafka`.
    pub destination: String,
    /// The value of the `event_id` header.
    pub event_id: String,
    /// The destination topic.
    pub topic: String,
    /// The message key.
    pub key: Option<Vec<u8>>,
    /// The payload size, or `None` for a tombstone.
    pub payload_bytes: Option<i64>,
    /// When the event was written, in Unix seconds.
    pub written_at: i64,
    /// When a refused event is next retried, in Unix seconds.
    pub retry_at: Option<i64>,
    /// Why the broker last refused the event.
    pub error: Option<String>,
    /// The earliest refused event that precedes this one with the same topic and key.
    pub blocked_by: Option<i64>,
}

impl OutboxEntry {
    /// Returns `refused`, `blocked` or `queued`.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match (self.retry_at, self.blocked_by) {
            (Some(_), _) => "refused",
            (None, Some(_)) => "blocked",
            (None, None) => "queued",
        }
    }
}

/// Counts unpublished events by consumer name. Consumers that have none are omitted.
///
/// # Errors
/// `Environment`.
pub async fn counts<DB: Store>(pool: &Pool<DB>) -> Result<BTreeMap<String, OutboxCounts>, Failure> {
    let mut totals = BTreeMap::<String, OutboxCounts>::new();
    for Backlog { consumer, counts, .. } in backlogs(pool).await? {
        let total = totals.entry(consumer).or_default();
        total.pending += counts.pending;
        total.refused += counts.refused;
        total.blocked += counts.blocked;
        total.oldest = total.oldest.into_iter().chain(counts.oldest).min();
    }
    Ok(totals)
}

/// Counts unpublished events by consumer and destination.
///
/// # Errors
/// `Environment`.
pub async fn backlogs<DB: Store>(pool: &Pool<DB>) -> Result<Vec<Backlog>, Failure> {
    let mut connection = acquire(pool).await?;
    let mut rows = within(HOUSEKEEPING, DB::outbox_counts(&mut connection)).await.map_err(read_failed)?;
    rows.sort_unstable();
    let counts = rows.into_iter().map(|(consumer, destination, pending, refused, blocked, oldest)| {
        let [pending, refused, blocked] = [pending, refused, blocked].map(i64::unsigned_abs);
        Backlog { consumer, destination, counts: OutboxCounts { pending, refused, blocked, oldest } }
    });
    Ok(counts.collect())
}

/// Lists up to `limit` matching events, oldest first.
///
/// # Errors
/// `Environment`.
pub async fn list<DB: Store>(
    pool: &Pool<DB>,
    filter: &OutboxFilter,
    limit: u32,
) -> Result<Vec<OutboxEntry>, Failure> {
    let mut connection = acquire(pool).await?;
    let rows = within(HOUSEKEEPING, DB::outbox_entries(&mut connection, filter, limit)).await;
    Ok(rows.map_err(read_failed)?.into_iter().map(entry).collect())
}

/// Returns an event's headers and payload, or `None` if it has left the outbox.
///
/// # Errors
/// `Environment`.
pub async fn content<DB: Store>(
    pool: &Pool<DB>,
    id: i64,
) -> Result<Option<(Headers, Option<Vec<u8>>)>, Failure> {
    let mut connection = acquire(pool).await?;
    let row =
        within(DB::STATEMENT_TIMEOUT, DB::outbox_content(&mut connection, id)).await.map_err(read_failed)?;
    Ok(row.map(|(headers, payload)| (Headers::from_encoded(Bytes::from(headers)), payload)))
}

/// An operator's change to outbox events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutboxChange {
    /// Makes refused events due now. They block their keys until they are published.
    Retry,
    /// Deletes events without publishing them.
    Drop,
}

/// Applies a change, records it in the audit table, and returns the IDs of the events it affected.
///
/// Waits for a relay that is sending these events, so an event that it publishes is not reported as dropped.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn change<DB: Store>(
    pool: &Pool<DB>,
    change: OutboxChange,
    ids: &[i64],
) -> Result<Vec<i64>, Failure> {
    let failed = |error| Failure::environment("changing the outbox", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    while !within(HOUSEKEEPING, DB::pause_relays(transaction.connection(), ids)).await.map_err(failed)? {
        transaction.commit().await?;
        tokio::time::sleep(POLL_INTERVAL).await;
        transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    }
    let connection = transaction.connection();
    let changed = within(HOUSEKEEPING, DB::change_outbox(connection, change, ids)).await;
    let mut changed = changed.map_err(failed)?;
    changed.sort_unstable();
    if !changed.is_empty() {
        let action = match change {
            OutboxChange::Retry => "outbox retry",
            OutboxChange::Drop => "outbox drop",
        };
        let events = changed
            .iter()
            .map(|(id, event_id, topic)| json!({ "id": id, "event_id": event_id, "topic": topic }));
        audit::record::<DB>(connection, action, None, &json!({ "events": events.collect::<Vec<_>>() }))
            .await?;
    }
    transaction.commit().await?;
    Ok(changed.into_iter().map(|(id, ..)| id).collect())
}

fn entry(row: EntryRow) -> OutboxEntry {
    let (
        id,
        consumer,
        destination,
        event_id,
        topic,
        key,
        payload_bytes,
        written_at,
        retry_at,
        error,
        blocked_by,
    ) = row;
    OutboxEntry {
        id,
        consumer,
        destination,
        event_id,
        topic,
        key,
        payload_bytes,
        written_at,
        retry_at,
        error,
        blocked_by,
    }
}

fn read_failed(error: sqlx::Error) -> Failure {
    Failure::environment("reading the outbox", error)
}

/// A consumer name and a destination, followed by the fields of [`OutboxCounts`] in order.
pub type CountsRow = (String, String, i64, i64, i64, Option<i64>);

/// The fields of [`OutboxEntry`], in order.
pub type EntryRow = (
    i64,
    String,
    String,
    String,
    String,
    Option<Vec<u8>>,
    Option<i64>,
    i64,
    Option<i64>,
    Option<String>,
    Option<i64>,
);

/// Encoded headers and a payload.
pub type ContentRow = (Vec<u8>, Option<Vec<u8>>);

/// The SQL behind this module.
pub trait OutboxAdminStore: Database {
    /// Counts events per consumer and destination.
    fn outbox_counts(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<CountsRow>>> + Send;

    /// Lists matching events, oldest first.
    fn outbox_entries(
        connection: &mut Self::Connection,
        filter: &OutboxFilter,
        limit: u32,
    ) -> impl Future<Output = sqlx::Result<Vec<EntryRow>>> + Send;

    /// Reads one event's content.
    fn outbox_content(
        connection: &mut Self::Connection,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<Option<ContentRow>>> + Send;

    /// Locks the shards, if any, and applies a change. Returns the row ID, event ID and topic of each affected event.
    fn change_outbox(
        connection: &mut Self::Connection,
        change: OutboxChange,
        ids: &[i64],
    ) -> impl Future<Output = sqlx::Result<Vec<(i64, String, String)>>> + Send;
}
