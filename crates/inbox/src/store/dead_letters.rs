//! The `dead_letters` table: failed, waiting, stored and enqueued messages. A record is copied byte for byte in
//! the transaction that advances the progress past it.

use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use sqlx::{Database, Pool};
use uuid::Uuid;

use super::Store;
use super::consumers::ConsumerId;
use super::progress::TrackedPartition;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
pub use crate::failure::Reason;
use crate::failure::{Failure, FailureKind};
use handstamp_core::message::{Headers, Message, Position};

/// The `source` of a message that has no tracked position.
pub const DIRECT_SOURCE: &str = "apply";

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
    /// The queue's name, or [`DIRECT_SOURCE`]. Unused if the message has a position.
    pub source: &'a str,
    /// The delay of its first automatic retry, if it gets one.
    pub retry_in: Option<Duration>,
}

impl NewDeadLetter<'_> {
    /// Returns in how many seconds a worker is to run it.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(super) fn due_in(&self) -> Option<i32> {
        self.retry_in.map(super::replays::seconds).or((self.reason == Reason::Stored).then_some(0))
    }

    /// Returns whether it starts a schedule of retries.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(super) fn is_retrying(&self) -> bool {
        self.retry_in.is_some() && self.reason != Reason::Stored
    }

    /// Returns the [`digest`] of the message, or a unique one if it is stored without a key. With `mode = upsert`, an
    /// equal message may undo one in between.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        if self.reason == Reason::Stored && self.key.is_none() {
            return Sha256::digest(Uuid::now_v7()).into();
        }
        digest(self.message, self.key)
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

/// A stored dead letter.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The dead letter's id.
    pub id: i64,
    /// The consumer's name.
    pub consumer: String,
    /// The reason, as returned by [`Reason::as_str`].
    pub reason: String,
    /// The state that the reason implies.
    pub state: HeldState,
    /// The error text.
    pub error: String,
    /// The number of attempts.
    pub attempts: i32,
    /// The topic, for messages with a position.
    pub topic: Option<String>,
    /// The topic's id; all zeros where the broker has none.
    pub topic_id: Option<Uuid>,
    /// The partition.
    pub partition: Option<i32>,
    /// The offset.
    pub offset: Option<i64>,
    /// Where it came from, for messages without a position.
    pub source: Option<String>,
    /// The stored form of the idempotency key.
    pub event_key: Option<Bytes>,
    /// The id that a queue broker gave the message.
    pub message_id: Option<String>,
    /// The Kafka message key.
    pub message_key: Option<Bytes>,
    /// The payload; `None` for a tombstone.
    pub payload: Option<Bytes>,
    /// The headers.
    pub headers: Headers,
    /// The record's time in Unix milliseconds.
    pub timestamp: Option<i64>,
    /// When the message was parked, in Unix seconds.
    pub parked_at: i64,
    /// When it was closed.
    pub closed_at: Option<i64>,
    /// How it was closed.
    pub outcome: Option<String>,
    /// When its replay is due, in Unix seconds, if one is scheduled.
    pub replay_at: Option<i64>,
    /// The time since its automatic retries began, if they did. They have ended if no replay is scheduled.
    pub retried_for: Option<Duration>,
    /// Rows with the same order key are processed in order.
    pub order_key: Option<Vec<u8>>,
    /// How many workers in a row leased it and reported no outcome.
    pub crashes: u32,
    /// The number of failed replays.
    pub replays: i32,
    /// The error of the last failed replay.
    pub replay_error: Option<String>,
    /// Whether its last replay was cancelled or cut off by a limit.
    pub replay_stopped: bool,
    /// The error of the last failed attempt to forward it to Kafka.
    pub relay_error: Option<String>,
}

/// The state of an open row of `dead_letters`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeldState {
    /// A stored or enqueued message.
    Queued,
    /// A message behind a dead letter with its message key.
    Blocked,
    /// A message that waits for earlier versions of its sequence.
    Early,
    /// A message that failed, and needs an operator.
    Dead,
}

impl HeldState {
    /// Decodes a row's `reason`.
    pub(super) fn of(reason: &str) -> Self {
        let states =
            [(Reason::Stored, Self::Queued), (Reason::Blocked, Self::Blocked), (Reason::Early, Self::Early)];
        states.into_iter().find(|(known, _)| known.as_str() == reason).map_or(Self::Dead, |(_, state)| state)
    }
}

impl DeadLetter {
    /// Returns when it is retried automatically, in Unix seconds.
    #[must_use]
    pub fn retry_at(&self) -> Option<i64> {
        self.retried_for.and(self.replay_at)
    }

    /// Returns whether it stays parked until an operator replays or drops it.
    #[must_use]
    pub fn needs_operator(&self) -> bool {
        self.closed_at.is_none()
            && self.replay_at.is_none()
            && (self.state == HeldState::Dead || self.replay_stopped)
    }

    /// Reconstructs the original message.
    #[must_use]
    pub fn message(&self) -> Message {
        let mut message = Message::builder();
        if let Some(id) = &self.message_id {
            message = message.id(id);
        }
        if let Some(key) = &self.message_key {
            message = message.key(key);
        }
        if let Some(payload) = &self.payload {
            message = message.payload(payload);
        }
        for (name, value) in &self.headers {
            message = match value {
                Some(value) => message.header(name, value),
                None => message.null_header(name),
            };
        }
        if let (Some(topic), Some(partition), Some(offset)) = (&self.topic, self.partition, self.offset) {
            let position = Position::new(topic.as_str(), partition, offset);
            message = message.position(match self.topic_id.filter(|id| !id.is_nil()) {
                Some(topic_id) => position.with_topic_id(topic_id),
                None => position,
            });
        }
        if let Some(milliseconds) = self.timestamp {
            message = message.timestamp(milliseconds);
        }
        message.build()
    }
}

/// Selects the dead letters that match every field that is set. Stored messages match only when selected by id or
/// reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Dead letter ids. Empty matches any.
    pub letters: Vec<i64>,
    /// Their consumer.
    pub consumer: Option<String>,
    /// Why they were parked.
    pub reason: Option<String>,
    /// Their topic.
    pub topic: Option<String>,
    /// Whether to include closed dead letters.
    pub closed: bool,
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
    if let Some(id) = DB::park(connection, letter).await? {
        return Ok(Some(id));
    }
    if DB::remove_closed(connection, letter).await? {
        return DB::park(connection, letter).await;
    }
    if letter.reason != Reason::Stored && (letter.order_key.is_some() || letter.sequence.is_some()) {
        // The existing row has neither if its handler ended the transaction, because that message was to be run again.
        DB::place_letter(connection, letter).await?;
    }
    Ok(None)
}

/// Lists the newest dead letters, optionally of one consumer. Includes closed ones only if `closed` is set.
///
/// # Errors
/// `Environment`.
pub async fn list<DB: Store>(
    pool: &Pool<DB>,
    consumer: Option<&str>,
    closed: bool,
    limit: u32,
) -> Result<Vec<DeadLetter>, Failure> {
    let consumer = consumer.map(str::to_owned);
    select(pool, &Selection { consumer, closed, ..Selection::default() }, limit).await
}

/// Returns the newest dead letters that match a selection.
///
/// # Errors
/// `Environment`.
pub async fn select<DB: Store>(
    pool: &Pool<DB>,
    selection: &Selection,
    limit: u32,
) -> Result<Vec<DeadLetter>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::letters(&mut connection, selection, limit)).await.map_err(unread)
}

/// Looks up a dead letter by id.
///
/// # Errors
/// `Configuration` if it does not exist; `Environment`.
pub async fn show<DB: Store>(pool: &Pool<DB>, id: i64) -> Result<DeadLetter, Failure> {
    let mut connection = acquire(pool).await?;
    let letter = within(DB::STATEMENT_TIMEOUT, DB::letter(&mut connection, id)).await.map_err(unread)?;
    letter.ok_or_else(|| {
        let text = format!("there is no dead letter {id}; `handstamp dlq list` shows them");
        Failure::new(FailureKind::Configuration, text)
    })
}

/// Dead letters that have a topic and are not yet forwarded to Kafka. They stay locked until [`Uncopied::done`].
#[derive(Debug)]
pub struct Uncopied<DB: Store> {
    transaction: Transaction<DB>,
    /// The dead letters, oldest first.
    pub letters: Vec<DeadLetter>,
}

/// A dead letter that could not be forwarded, for a reason other than a transport failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The dead letter's id.
    pub letter: i64,
    /// The error text.
    pub error: String,
    /// The retry delay in seconds.
    pub again_in: i32,
}

impl<DB: Store> Uncopied<DB> {
    /// Locks up to `limit` open dead letters of `consumers` with ids above `after`. Dropping the result unlocks them.
    ///
    /// # Errors
    /// `Environment`.
    pub async fn take(
        pool: &Pool<DB>,
        consumers: &[ConsumerId],
        after: i64,
        limit: u32,
    ) -> Result<Self, Failure> {
        let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
        let take = DB::take_uncopied(transaction.connection(), consumers, after, limit);
        let letters = within(DB::STATEMENT_TIMEOUT, take).await.map_err(unread)?;
        Ok(Self { transaction, letters })
    }

    /// Records which dead letters were forwarded or refused, and unlocks the rest.
    ///
    /// # Errors
    /// `Environment` or `CommitUnknown`: they will be copied again.
    pub async fn done(mut self, copied: &[i64], refusals: &[Refusal]) -> Result<(), Failure> {
        let failed = |error| Failure::environment("marking dead letters as copied", error);
        let connection = self.transaction.connection();
        within(DB::STATEMENT_TIMEOUT, DB::mark_copied(connection, copied)).await.map_err(failed)?;
        for refusal in refusals {
            let mark = DB::mark_refused(connection, refusal);
            within(DB::STATEMENT_TIMEOUT, mark).await.map_err(failed)?;
        }
        self.transaction.commit().await
    }
}

fn unread(error: sqlx::Error) -> Failure {
    Failure::environment("reading the dead letters", error)
}

/// The SQL for dead letters.
pub trait DeadLetterStore: Database {
    /// Inserts a dead letter unless the message already has one. Returns the id of a new row.
    fn park(
        connection: &mut Self::Connection,
        letter: &NewDeadLetter<'_>,
    ) -> impl Future<Output = sqlx::Result<Option<i64>>> + Send;

    /// Inserts stored messages of one consumer and source, in order. Inserts none and returns `false` if one of them
    /// already has a row, or the database has no faster way than `park`.
    fn store_all(
        _connection: &mut Self::Connection,
        _letters: &[NewDeadLetter<'_>],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send {
        async { Ok(false) }
    }

    /// Deletes the message's dead letter if it is closed. Returns whether it was deleted.
    fn remove_closed(
        connection: &mut Self::Connection,
        letter: &NewDeadLetter<'_>,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Sets the order key, entity and version of the message's open dead letter, where they are missing.
    fn place_letter(
        connection: &mut Self::Connection,
        letter: &NewDeadLetter<'_>,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Blocks an order key. No other transaction can unblock it until this one ends.
    fn block(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns whether an order key is blocked. If so, no other transaction can unblock it until this one ends.
    fn is_blocked(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Unblocks an order key unless it has an open row.
    fn unblock_if_unused(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns whether an order key's first open row is a stored message that has not failed, and so will run soon.
    fn starts_with_untried(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        order_key: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Returns the newest dead letters that match a selection.
    fn letters(
        connection: &mut Self::Connection,
        selection: &Selection,
        limit: u32,
    ) -> impl Future<Output = sqlx::Result<Vec<DeadLetter>>> + Send;

    /// Looks up a dead letter by id.
    fn letter(
        connection: &mut Self::Connection,
        id: i64,
    ) -> impl Future<Output = sqlx::Result<Option<DeadLetter>>> + Send;

    /// Locks and returns the oldest open dead letters that have a topic and are not yet forwarded. Skips locked rows.
    fn take_uncopied(
        connection: &mut Self::Connection,
        consumers: &[ConsumerId],
        after: i64,
        limit: u32,
    ) -> impl Future<Output = sqlx::Result<Vec<DeadLetter>>> + Send;

    /// Records why a dead letter was refused and schedules its retry.
    fn mark_refused(
        connection: &mut Self::Connection,
        refusal: &Refusal,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Marks dead letters as forwarded.
    fn mark_copied(
        connection: &mut Self::Connection,
        letters: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
