//! The queues that consumers read: how far each has caught up, and which messages may crash the process.

use std::collections::HashMap;
use std::time::Duration;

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
use handstamp_core::source::Terms;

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
}

/// The columns of a [`Queue`].
pub type QueueRow = (String, i32, i32, Option<i32>, Option<i64>, String);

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
    let queue = |(source, added_at, seen_at, caught_up_at, window_seconds, warnings): QueueRow| Queue {
        source,
        added_at: ProcessedAt(added_at),
        seen_at: ProcessedAt(seen_at),
        caught_up_at: caught_up_at.map(ProcessedAt),
        window_seconds,
        warnings: serde_json::from_str(&warnings).unwrap_or_default(),
    };
    Ok(rows
        .map_err(|error| Failure::environment("reading the queues", error))?
        .into_iter()
        .map(queue)
        .collect())
}

/// Records that a consumer reads a queue. `lag` is the time since it was last known to have caught up, which is
/// independent of the worker's clock.
pub async fn report<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    source: &str,
    terms: &Terms,
    lag: impl FnOnce() -> Option<Duration>,
) -> Result<(), Failure> {
    let seconds = |duration: Duration| i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    let mut connection = acquire(pool).await?;
    let written = within(DB::STATEMENT_TIMEOUT, async {
        let now = DB::now(&mut connection).await?;
        let caught_up_at = lag().map(|lag| now.before(seconds(lag)).before(1).0);
        let warnings = serde_json::json!(terms.warnings).to_string();
        let row = (source.to_owned(), now.0, now.0, caught_up_at, terms.window.map(seconds), warnings);
        DB::prune_crashes(&mut connection).await?;
        DB::write_queue(&mut connection, consumer, row).await
    });
    written.await.map_err(|error| Failure::environment("recording a queue", error))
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

    /// Inserts or updates a queue. Keeps its `added_at`, and its `caught_up_at` if the new one is unknown.
    fn write_queue(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        row: QueueRow,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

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
