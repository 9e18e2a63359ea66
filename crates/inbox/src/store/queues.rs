//! The queues that consumers read: how far each has caught up, what waits in it, and which messages may crash the process.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use sha2::{Digest, Sha256};
use sqlx::{Database, Pool};

use super::consumers::{Consumer, ConsumerId};
use super::progress::TrackedPartition;
use super::retention::CatchUpStatus;
use super::sweep::ProcessedAt;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Connections, Store, audit};
use crate::failure::{Failure, FailureKind};
use handstamp_core::message::Message;
use handstamp_core::source::{Backlog, Terms};

/// The partition number that stands for a queue in reports about retention.
pub const NO_PARTITION: i32 = -1;

/// The seconds without a report after which a queue counts as unread. Workers report twice a minute.
pub const UNREAD_AFTER: i64 = 300;

/// A queue that a consumer reads or has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Queue {
    pub source: String,
    pub added_at: ProcessedAt,
    /// When a worker last reported it.
    pub seen_at: ProcessedAt,
    /// Every message sent before this time is acknowledged.
    pub caught_up_at: Option<ProcessedAt>,
    /// How long the broker keeps a message.
    pub window_seconds: Option<i64>,
    pub warnings: Vec<String>,
    /// Tells queues with one name apart. `None` if only an older release has read it.
    pub server: Option<String>,
    pub group: Option<String>,
    /// Where reading resumes if the broker has lost the group.
    pub bookmark: Option<String>,
    /// The most ordered messages that a worker may hold, and so return.
    pub prefetch: Option<usize>,
    /// How many messages waited in the broker when a worker last asked.
    pub backlog: Option<u64>,
}

/// The columns of a [`Queue`], in its order.
pub type QueueRow = (
    String,
    i32,
    i32,
    Option<i32>,
    Option<i64>,
    String,
    Option<String>,
    Option<String>,
    Option<String>,
    Option<i32>,
    Option<i64>,
);

impl From<QueueRow> for Queue {
    fn from(row: QueueRow) -> Self {
        let (
            source,
            added_at,
            seen_at,
            caught_up_at,
            window_seconds,
            warnings,
            server,
            group,
            bookmark,
            prefetch,
            backlog,
        ) = row;
        Self {
            source,
            added_at: ProcessedAt(added_at),
            seen_at: ProcessedAt(seen_at),
            caught_up_at: caught_up_at.map(ProcessedAt),
            window_seconds,
            warnings: serde_json::from_str(&warnings).unwrap_or_default(),
            server,
            group,
            bookmark,
            prefetch: prefetch.and_then(|prefetch| prefetch.try_into().ok()),
            backlog: backlog.map(i64::unsigned_abs),
        }
    }
}

/// What a worker reports about a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueReport<'a> {
    pub consumer: ConsumerId,
    pub source: &'a str,
    pub terms: &'a Terms,
    /// Every message sent before this time is acknowledged.
    pub done_until: Option<SystemTime>,
    /// `None` leaves the stored backlog and bookmark as they are.
    pub backlog: Option<&'a Backlog>,
    /// Whether the worker has held a message since its last report.
    pub is_active: bool,
}

/// A [`QueueReport`] in the columns' types.
#[derive(Debug)]
pub struct QueueUpdate<'a> {
    pub report: QueueReport<'a>,
    pub now: i32,
    pub caught_up_at: Option<i32>,
    pub window_seconds: Option<i64>,
    pub warnings: String,
    pub backlog: Option<i64>,
    pub bookmark: Option<&'a str>,
}

impl From<Queue> for CatchUpStatus {
    fn from(Queue { source, added_at, caught_up_at, .. }: Queue) -> Self {
        let partition = TrackedPartition {
            topic: source.into(),
            partition: NO_PARTITION,
            cluster: "".into(),
            topic_id: uuid::Uuid::nil(),
            incarnation: 0,
        };
        Self { partition, caught_up_at, behind_since: Some(added_at) }
    }
}

/// Lists a consumer's queues by name.
pub async fn list<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<Vec<Queue>, Failure> {
    let rows = within(DB::STATEMENT_TIMEOUT, DB::queues(&mut *acquire(pool).await?, consumer)).await;
    let rows = rows.map_err(|error| Failure::environment("reading the queues", error))?;
    Ok(rows.into_iter().map(Queue::from).collect())
}

/// Records that a consumer reads a queue. Returns the time since any of its workers last held a message.
pub async fn report<DB: Store>(pool: &Pool<DB>, report: QueueReport<'_>) -> Result<Duration, Failure> {
    write::<DB>(&mut *acquire(pool).await?, report).await
}

pub(super) async fn write<DB: Store>(
    connection: &mut DB::Connection,
    report: QueueReport<'_>,
) -> Result<Duration, Failure> {
    let seconds = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    let written = within(DB::STATEMENT_TIMEOUT, async {
        let now = DB::now(connection).await?;
        // A lag is independent of the worker's clock.
        let lag = report.done_until.map(|time| time.elapsed().unwrap_or_default());
        let update = QueueUpdate {
            report,
            now: now.0,
            caught_up_at: lag.map(|lag| now.before(seconds(lag)).before(1).0),
            window_seconds: report.terms.window.map(seconds),
            warnings: serde_json::json!(report.terms.warnings).to_string(),
            backlog: report.backlog.and_then(|backlog| backlog.messages?.try_into().ok()),
            bookmark: report.backlog.and_then(|backlog| backlog.bookmark.as_deref()),
        };
        DB::prune_crashes(connection).await?;
        let active_at = DB::write_queue(connection, &update).await?;
        Ok(Duration::from_secs(now.0.saturating_sub(active_at).try_into().unwrap_or(0)))
    });
    written.await.map_err(|error| Failure::environment("recording a queue", error))
}

/// Records how many messages a worker is about to prefetch. The number never falls, because a worker may hold more.
pub async fn set_prefetch<DB: Store>(
    pool: &Pool<DB>,
    (consumer, source): (ConsumerId, &str),
    prefetch: usize,
) -> Result<(), Failure> {
    let (mut connection, prefetch) = (acquire(pool).await?, prefetch.try_into().unwrap_or(i32::MAX));
    within(DB::STATEMENT_TIMEOUT, DB::write_prefetch(&mut connection, consumer, source, prefetch))
        .await
        .map_err(|error| Failure::environment("recording a queue's prefetch", error))
}

/// What happens to the count of workers in a row that began to receive and died before their first messages were safe.
#[derive(Clone, Copy, Debug)]
pub enum Starts {
    Read,
    Increment,
    Decrement,
    Clear,
}

/// Updates a queue's count of [`Starts`], and returns it.
pub async fn starts<DB: Store>(
    pool: &Pool<DB>,
    (consumer, source): (ConsumerId, &str),
    change: Starts,
) -> Result<u32, Failure> {
    let added = match change {
        Starts::Read => Some(0),
        Starts::Increment => Some(1),
        Starts::Decrement => Some(-1),
        Starts::Clear => None,
    };
    let count =
        within(DB::STATEMENT_TIMEOUT, DB::add_starts(&mut *acquire(pool).await?, consumer, source, added))
            .await;
    Ok(count
        .map_err(|error| Failure::environment("counting a queue's starts", error))?
        .unwrap_or(0)
        .unsigned_abs())
}

/// Removes a queue that a consumer no longer reads, so that it stops holding back the retention cutoff.
///
/// # Errors
/// `Configuration` if a worker reported the queue in the last five minutes; `Environment` or `CommitUnknown`.
pub async fn remove<DB: Store>(pool: &Pool<DB>, consumer: &Consumer, source: &str) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let (connection, name) = (transaction.connection(), &consumer.name);
    let deleted = within(DB::STATEMENT_TIMEOUT, async {
        let seen_before = DB::now(connection).await?.before(UNREAD_AFTER);
        DB::delete_queue(connection, consumer.id, source, seen_before).await
    });
    if !deleted.await.map_err(|error| Failure::environment("removing a queue", error))? {
        let text = format!(
            "a worker of `{name}` recently read queue `{source}`; remove the source from the worker, then retry \
             after five minutes"
        );
        return Err(Failure::new(FailureKind::Configuration, text));
    }
    audit::record::<DB>(connection, "progress drop", Some(name), &serde_json::json!({ "queue": source }))
        .await?;
    transaction.commit().await
}

/// Identifies a message across deliveries, for counting crashes.
pub fn crash_id(message: &Message) -> i64 {
    let mut digest = Sha256::new();
    for part in [
        message.id().map(str::as_bytes),
        message.key(),
        message.payload(),
        Some(message.headers().as_encoded()),
    ] {
        digest.update((part.unwrap_or_default().len() as u64).to_be_bytes());
        digest.update(part.unwrap_or_default());
    }
    <[u8; 32]>::from(digest.finalize()).first_chunk().copied().map_or(0, i64::from_be_bytes)
}

/// Returns the crash count of each message.
pub async fn crashes<DB: Store>(
    connections: &Connections<DB>,
    consumer: ConsumerId,
    messages: &[i64],
) -> Result<Vec<u32>, Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let rows = within(DB::STATEMENT_TIMEOUT, DB::crashes(transaction.connection(), consumer, messages)).await;
    let rows: HashMap<_, _> = rows.map_err(uncounted)?.into_iter().collect();
    transaction.commit().await?;
    Ok(messages.iter().map(|message| rows.get(message).map_or(0, |crashes| crashes.unsigned_abs())).collect())
}

/// Sets the crash count of messages.
pub async fn set_crashes<DB: Store>(
    connections: &Connections<DB>,
    consumer: ConsumerId,
    messages: &[i64],
    crashes: u32,
) -> Result<(), Failure> {
    let mut transaction =
        Transaction::begin_on(connections.acquire().await?, connections, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    match crashes.cast_signed() {
        0 => within(DB::STATEMENT_TIMEOUT, DB::clear_crashes(connection, consumer, messages)).await,
        count => within(DB::STATEMENT_TIMEOUT, DB::set_crashes(connection, consumer, messages, count)).await,
    }
    .map_err(uncounted)?;
    transaction.commit().await
}

fn uncounted(error: sqlx::Error) -> Failure {
    Failure::environment("counting crashes", error)
}

/// The SQL for queues.
pub trait QueueStore: Database {
    fn queues(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<Vec<QueueRow>>> + Send;

    /// Inserts or updates a queue, and returns its `active_at`. Keeps the values that the update lacks.
    ///
    /// An older release writes only `seen_at`. Its worker counts as active, because it cannot say.
    fn write_queue(
        connection: &mut Self::Connection,
        update: &QueueUpdate<'_>,
    ) -> impl Future<Output = sqlx::Result<i32>> + Send;

    /// See [`set_prefetch`].
    fn write_prefetch(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        source: &str,
        prefetch: i32,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds to a queue's count of starts, or clears it. Returns the new count.
    fn add_starts(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        source: &str,
        added: Option<i32>,
    ) -> impl Future<Output = sqlx::Result<Option<i32>>> + Send;

    /// Deletes a queue unless it was reported after `seen_before`. Returns whether it did.
    fn delete_queue(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        source: &str,
        seen_before: ProcessedAt,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Unregisters a topic of a consumer that reads queues, and its group along with the last topic. A worker without
    /// Kafka leaves both in place, because another worker may still read the topic.
    fn unregister_topic(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        topic: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    fn crashes(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        messages: &[i64],
    ) -> impl Future<Output = sqlx::Result<Vec<(i64, i32)>>> + Send;

    fn set_crashes(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        messages: &[i64],
        crashes: i32,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Deletes the counts of messages that have not been delivered for 30 days.
    fn prune_crashes(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    fn clear_crashes(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        messages: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
