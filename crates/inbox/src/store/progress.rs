//! Each consumer's progress in each partition: the database's own copy of the offsets.

use std::ops::Range;
use std::sync::Arc;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use std::sync::LazyLock;

use serde_json::json;
use sqlx::{Database, Pool};
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use uuid::Uuid;

use super::consumers::{self, Consumer, ConsumerId};
pub use super::tracking::Tracking;
use super::transaction::{HOUSEKEEPING, Transaction, acquire, within};
use super::{Store, audit};
use crate::failure::{Failure, FailureKind};
use handstamp_core::key::KeySource;
use handstamp_core::message::{Message, Position};
pub use handstamp_core::partition::TrackedPartition;
use handstamp_flow::truncation::Anchor;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use handstamp_flow::truncation::RecordId;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
use handstamp_flow::{Crashed, Offset, Offsets};
use handstamp_flow::{NextOffset, OutOfOrderOffsets, ProcessedOffsets, Restarts};

/// The value of [`Progress::log_end`] when the log was truncated at an unknown offset.
pub const UNKNOWN_END: i64 = -1;

/// A progress row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The partition.
    pub partition: TrackedPartition,
    /// The watermark: every offset below it is processed.
    pub next: i64,
    /// The highest `next` ever reached. `ProcessedOffsets` tracks the exceptions: skipped and out-of-order offsets.
    pub passed: i64,
    /// The offset of the last reset, or 0. A committed Kafka offset below it is ignored.
    pub floor: i64,
    /// Where the log was truncated. The partition is halted until a reset.
    pub log_end: Option<i64>,
    /// The newest record fetched.
    pub anchor: Option<Anchor>,
    /// The history of starts that made no progress.
    pub restarts: Restarts,
}

/// A random id for this process.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
static PROCESS: LazyLock<i64> = LazyLock::new(|| Uuid::now_v7().as_u64_pair().1.cast_signed());

/// The stored form of `Restarts`: `started`, `starts`, `crashed`, `crashes`, `handled_by`.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) type StoredRestarts = (Option<i64>, i32, Option<i64>, i32, Option<i64>);

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn restarts((from, count, offset, times, handled_by): StoredRestarts) -> Restarts {
    let number = |stored| u32::try_from(stored).unwrap_or(0);
    Restarts {
        from: from.map(NextOffset),
        count: number(count),
        crashed: offset.map(|offset| Crashed { offset: Offset(offset), times: number(times) }),
        // A marker that this process wrote does not indicate a crash, because the process is still running.
        is_handled: handled_by.is_some_and(|process| process != *PROCESS),
    }
}

/// Encodes an anchor so that a later one compares greater.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn encode_anchor(Anchor { end, record }: Anchor) -> Vec<u8> {
    [
        &end.to_be_bytes()[..],
        &record.offset.to_be_bytes(),
        &record.leader_epoch.to_be_bytes(),
        &record.digest.to_be_bytes(),
    ]
    .concat()
}

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn decode_anchor(bytes: Option<&[u8]>) -> Option<Anchor> {
    use bytes::Buf as _;
    let mut bytes = bytes?;
    let (end, offset) = (bytes.try_get_i64().ok()?, bytes.try_get_i64().ok()?);
    let (leader_epoch, digest) = (bytes.try_get_i32().ok()?, bytes.try_get_u64().ok()?);
    Some(Anchor { end, record: RecordId { offset, leader_epoch, digest } })
}

/// The stored form of `ProcessedOffsets`: `passed`, `ahead`, `skipped`, `log_end`.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) type StoredKnown = (i64, String, String, Option<i64>);

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn known((passed, ahead, skipped, log_end): StoredKnown) -> sqlx::Result<ProcessedOffsets> {
    let passed = NextOffset(passed);
    Ok(ProcessedOffsets {
        passed,
        ahead: offsets(&ahead)?,
        skipped: offsets(&skipped)?,
        log_end: log_end.map(NextOffset),
    })
}

/// Formats offsets as a PostgreSQL `int8multirange`, such as `{[0,5),[7,9)}`.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn multirange(offsets: &Offsets) -> String {
    let spans = offsets.spans().map(|(first, end)| format!("[{first},{end})"));
    format!("{{{}}}", spans.collect::<Vec<_>>().join(","))
}

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn offsets(multirange: &str) -> sqlx::Result<Offsets> {
    let mut offsets = Offsets::default();
    for span in multirange.trim_matches(['{', '}']).split_terminator(')') {
        let ends = span.trim_start_matches([',', '[']).split_once(',');
        let ends = ends.and_then(|(first, end)| Some((first.parse().ok()?, end.parse().ok()?)));
        let unreadable =
            || sqlx::Error::Decode(format!("`{multirange}` is not a valid set of offsets").into());
        let (first, end) = ends.ok_or_else(unreadable)?;
        offsets.insert(Offset(first), NextOffset(end));
    }
    Ok(offsets)
}

#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) fn stored(restarts: &Restarts) -> StoredRestarts {
    let number = |count| i32::try_from(count).unwrap_or(i32::MAX);
    let Restarts { from, count, crashed, is_handled } = restarts;
    let (offset, times) = crashed.map(|crashed| (crashed.offset.0, crashed.times)).unzip();
    let times = number(times.unwrap_or(0));
    (from.map(|from| from.0), number(*count), offset, times, is_handled.then_some(*PROCESS))
}

/// An update to a progress row's restart history.
#[derive(Clone, Debug)]
pub struct Remembered {
    /// The consumer.
    pub consumer: ConsumerId,
    /// The partition. The update is skipped if its row has since been reset.
    pub partition: Arc<TrackedPartition>,
    /// The history of starts that made no progress.
    pub restarts: Restarts,
}

/// A progress row with its consumer's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The consumer's name.
    pub consumer: String,
    /// The row.
    pub progress: Progress,
    /// When it was last written, in Unix seconds.
    pub updated_at: i64,
}

/// A request to persist a watermark that advanced outside an inbox transaction.
#[derive(Clone, Debug)]
pub struct Save {
    /// The consumer.
    pub consumer: ConsumerId,
    /// The partition and its progress.
    pub tracking: Tracking,
}

/// The outcome of a [`Save`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saved {
    /// The row is at or above the watermark.
    Written,
    /// The database lost commits: the row is below the acknowledged progress or lacks out-of-order offsets.
    WentBack,
    /// The row is gone or belongs to another incarnation.
    Superseded,
}

/// Returns a consumer's progress rows for `topic`.
///
/// # Errors
/// `Environment`.
pub async fn read<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    topic: &str,
) -> Result<Vec<Progress>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::progress(&mut connection, consumer, topic))
        .await
        .map_err(|error| Failure::environment("reading the progress", error))
}

/// Creates a partition's progress row if it has none, and returns the stored row. Ignores the incarnation of
/// `partition`.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn create<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    partition: &TrackedPartition,
    next: i64,
) -> Result<Progress, Failure> {
    let failed = |error| Failure::environment("creating a progress row", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let create = DB::create_progress(connection, consumer, partition, next);
    within(DB::STATEMENT_TIMEOUT, create).await.map_err(failed)?;
    let rows = within(DB::STATEMENT_TIMEOUT, DB::progress(connection, consumer, &partition.topic));
    let mut rows = rows.await.map_err(failed)?;
    transaction.commit().await?;
    let found = rows.iter().position(|row| row.partition.partition == partition.partition);
    found.map(|index| rows.swap_remove(index)).ok_or_else(|| failed(sqlx::Error::RowNotFound))
}

/// Creates a new consumer's progress rows for all partitions atomically. Existing rows are unchanged.
///
/// # Errors
/// `Environment` or `CommitUnknown`. Retrying is safe.
pub async fn begin<DB: Store>(
    pool: &Pool<DB>,
    rows: &[(ConsumerId, TrackedPartition, i64)],
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    for (consumer, partition, next) in rows {
        let create = DB::create_progress(transaction.connection(), *consumer, partition, *next);
        within(DB::STATEMENT_TIMEOUT, create)
            .await
            .map_err(|error| Failure::environment("creating progress rows", error))?;
    }
    transaction.commit().await
}

/// Persists the history of starts that made no progress.
///
/// # Errors
/// `Environment` or `CommitUnknown`. Retrying is safe.
pub async fn remember<DB: Store>(pool: &Pool<DB>, rows: &[Remembered]) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    within(DB::STATEMENT_TIMEOUT, DB::remember_restarts(transaction.connection(), rows))
        .await
        .map_err(|error| Failure::environment("counting restarts", error))?;
    transaction.commit().await
}

/// Records that the last start of each of these rows ended without a crash.
///
/// # Errors
/// `Environment`.
pub async fn uncount_starts<DB: Store>(
    pool: &Pool<DB>,
    rows: &[(ConsumerId, Arc<TrackedPartition>)],
) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    for (consumer, partition) in rows {
        within(DB::STATEMENT_TIMEOUT, DB::uncount_start(&mut connection, *consumer, partition))
            .await
            .map_err(|error| Failure::environment("counting restarts", error))?;
    }
    Ok(())
}

/// Advances a consumer to `low`, past unprocessed offsets that Kafka has deleted. Records the gap `row.next..low` in
/// the audit log.
///
/// # Errors
/// `Superseded` if the row was reset or removed since it was read; `Environment` or `CommitUnknown`.
pub async fn pass_over<DB: Store>(
    pool: &Pool<DB>,
    (name, consumer): (&str, ConsumerId),
    row: &Progress,
    low: i64,
) -> Result<(), Failure> {
    let partition = Arc::new(row.partition.clone());
    let details =
        json!({ "topic": *partition.topic, "partition": partition.partition, "from": row.next, "to": low });
    let tracking = Tracking {
        partition,
        watermark: low,
        acknowledged: row.next,
        ahead: OutOfOrderOffsets::default(),
        anchor: None,
    };
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let save = [Save { consumer, tracking }];
    let written = within(DB::STATEMENT_TIMEOUT, DB::save_progress(connection, &save))
        .await
        .map_err(|error| Failure::environment("skipping deleted offsets", error))?;
    if !written.contains(&true) {
        let text = "the progress was reset or removed concurrently";
        return Err(Failure::new(FailureKind::Superseded, text));
    }
    audit::record::<DB>(connection, "gap", Some(name), &details).await?;
    transaction.commit().await
}

/// Writes watermarks under the conditions of the guard, in one transaction; the results are in order.
///
/// # Errors
/// `Environment` or `CommitUnknown`; writing them again is harmless.
pub async fn save<DB: Store>(pool: &Pool<DB>, saves: &[Save]) -> Result<Vec<Saved>, Failure> {
    let failed = |error| Failure::environment("saving the progress", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let written =
        within(DB::STATEMENT_TIMEOUT, DB::save_progress(connection, saves)).await.map_err(failed)?;
    let mut results = Vec::with_capacity(saves.len());
    for (save, written) in saves.iter().zip(written) {
        results.push(if written {
            Saved::Written
        } else {
            let topic = &save.tracking.partition.topic;
            let rows = within(DB::STATEMENT_TIMEOUT, DB::progress(connection, save.consumer, topic));
            evaluate(save, &rows.await.map_err(failed)?)
        });
    }
    transaction.commit().await?;
    Ok(results)
}

fn evaluate(save: &Save, rows: &[Progress]) -> Saved {
    let wanted = &save.tracking;
    match rows.iter().find(|row| row.partition == *wanted.partition) {
        Some(_) => Saved::WentBack,
        None => Saved::Superseded,
    }
}

/// Sets the offset at which a consumer resumes a partition, overriding Kafka's committed offset.
///
/// Creates the row if necessary, and increments its incarnation to fence running workers. The record of processed
/// offsets is kept unless the cluster or topic id differs.
///
/// # Errors
/// `Configuration` if there is no such consumer; `Environment` or `CommitUnknown`.
pub async fn reset<DB: Store>(
    pool: &Pool<DB>,
    consumer: &str,
    partition: &TrackedPartition,
    next: i64,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let row = consumers::find::<DB>(connection, consumer).await?;
    let failed = |error| Failure::environment("resetting the progress", error);
    let known = within(DB::STATEMENT_TIMEOUT, DB::known_offsets(connection, row.id, partition));
    let known = known.await.map_err(failed)?.unwrap_or_default();
    write_reset::<DB>(connection, "progress reset", &row, partition, next, &known).await?;
    transaction.commit().await
}

/// Resets a locked row and records that as `action`.
pub(super) async fn write_reset<DB: Store>(
    connection: &mut DB::Connection,
    action: &str,
    consumer: &Consumer,
    partition: &TrackedPartition,
    next: i64,
    known: &ProcessedOffsets,
) -> Result<(), Failure> {
    let failed = |error| Failure::environment("resetting the progress", error);
    if let Some(NextOffset(log_end)) = known.log_end {
        // Where the worker could not find the truncation, the operator's offset locates it.
        let log_end = if log_end == UNKNOWN_END { next } else { log_end };
        let detach = DB::detach_from_log(connection, consumer.id, partition, log_end);
        within(DB::STATEMENT_TIMEOUT, detach).await.map_err(failed)?;
        if consumer.key_definition == KeySource::Position.to_string() {
            release_positions::<DB>(connection, consumer.id, partition, log_end..known.end().0)
                .await
                .map_err(failed)?;
        }
    }
    let known = known.reset(NextOffset(next));
    let reset = DB::reset_progress(connection, consumer.id, partition, next, &known);
    within(DB::STATEMENT_TIMEOUT, reset).await.map_err(failed)?;
    let details = json!({ "topic": *partition.topic, "partition": partition.partition, "next": next });
    audit::record::<DB>(connection, action, Some(&consumer.name), &details).await
}

/// Deletes the keys that `key = position` stored for offsets that now belong to other records.
async fn release_positions<DB: Store>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
    mut offsets: Range<i64>,
) -> sqlx::Result<()> {
    let key = |offset| {
        let mut position = Position::new(Arc::clone(&partition.topic), partition.partition, offset);
        position.topic_id = Some(partition.topic_id).filter(|id| !id.is_nil());
        Some(KeySource::Position.read(&Message::builder().position(position).build()).ok()?.stored())
    };
    while !offsets.is_empty() {
        let keys: Vec<_> = offsets.by_ref().take(10_000).filter_map(key).collect();
        let keys: Vec<_> = keys.iter().map(Vec::as_slice).collect();
        within(DB::STATEMENT_TIMEOUT, DB::unclaim(connection, consumer, false, &keys)).await?;
    }
    Ok(())
}

/// Sets the topic id in a consumer's rows that were written before the brokers had one.
///
/// # Errors
/// `Environment` or `CommitUnknown`.
pub async fn adopt_topic_id<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    topic: &TrackedPartition,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    within(DB::STATEMENT_TIMEOUT, DB::adopt_topic_id(transaction.connection(), consumer, topic))
        .await
        .map_err(|error| Failure::environment("storing a topic's id", error))?;
    transaction.commit().await
}

/// How many seconds a row must be unchanged before it can be dropped. A worker writes its partitions' rows several
/// times a minute.
const RESTED: i64 = 300;

/// Deletes the progress rows of a topic that a consumer no longer reads, and returns their count.
///
/// # Errors
/// `Configuration` if the consumer does not exist, has no rows for the topic, or wrote one in the last five minutes;
/// `Environment` or `CommitUnknown`.
pub async fn drop_topic<DB: Store>(pool: &Pool<DB>, consumer: &str, topic: &str) -> Result<u64, Failure> {
    let failed = |error| Failure::environment("dropping progress", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let row = consumers::find::<DB>(connection, consumer).await?;
    let rested = within(DB::STATEMENT_TIMEOUT, DB::progress_rested(connection, row.id, topic));
    let refusal = match rested.await.map_err(failed)? {
        None => format!("consumer `{consumer}` has no stored offsets for topic `{topic}`"),
        Some(seconds) if seconds < RESTED => format!(
            "a worker updated the offsets of `{consumer}` on topic `{topic}` {seconds} s ago; unsubscribe \
             or stop it, then retry after five minutes"
        ),
        Some(_) => {
            let dropped = within(DB::STATEMENT_TIMEOUT, DB::drop_progress(connection, row.id, topic));
            let dropped = dropped.await.map_err(failed)?;
            within(DB::STATEMENT_TIMEOUT, DB::unregister_topic(connection, row.id, topic))
                .await
                .map_err(failed)?;
            let details = json!({ "topic": topic, "rows": dropped });
            audit::record::<DB>(connection, "progress drop", Some(consumer), &details).await?;
            transaction.commit().await?;
            return Ok(dropped);
        }
    };
    Err(Failure::new(FailureKind::Configuration, refusal))
}

/// Returns all progress rows, ordered by consumer, topic and partition.
///
/// # Errors
/// `Environment`.
pub async fn list<DB: Store>(pool: &Pool<DB>) -> Result<Vec<Listed>, Failure> {
    let mut connection = acquire(pool).await?;
    within(DB::STATEMENT_TIMEOUT, DB::all_progress(&mut connection))
        .await
        .map_err(|error| Failure::environment("reading the progress", error))
}

/// The SQL for progress rows.
pub trait ProgressStore: Database {
    /// Returns a consumer's rows for a topic, ordered by partition.
    fn progress(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        topic: &str,
    ) -> impl Future<Output = sqlx::Result<Vec<Progress>>> + Send;

    /// Inserts a row unless there is one.
    fn create_progress(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        next: i64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Writes watermarks. Returns for each whether its row matched.
    fn save_progress(
        connection: &mut Self::Connection,
        saves: &[Save],
    ) -> impl Future<Output = sqlx::Result<Vec<bool>>> + Send;

    /// Writes the rows' restart history.
    fn remember_restarts(
        connection: &mut Self::Connection,
        rows: &[Remembered],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks a progress row and returns its processed offsets. Returns `None` if the row is missing or has a different
    /// topic id or cluster.
    fn known_offsets(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
    ) -> impl Future<Output = sqlx::Result<Option<ProcessedOffsets>>> + Send;

    /// Clears a row's count of starts, including any whose process stopped before it read the partition.
    fn uncount_start(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Replaces the nil topic id in all of a consumer's rows for this topic and cluster.
    fn adopt_topic_id(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        topic: &TrackedPartition,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Sets a row and its floor, and raises its incarnation.
    fn reset_progress(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        next: i64,
        known: &ProcessedOffsets,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns whether an operator has dropped a dead letter of this partition at or after an offset.
    fn has_dropped_letters(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        from: i64,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Clears the row's anchor, and detaches the dead letters from `log_end` on: other records have those offsets now.
    fn detach_from_log(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        log_end: i64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records where the log was truncated.
    fn note_log_end(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        log_end: i64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns the seconds since any of a consumer's rows for a topic was written, or `None` if it has none.
    fn progress_rested(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        topic: &str,
    ) -> impl Future<Output = sqlx::Result<Option<i64>>> + Send;

    /// Deletes a consumer's progress and catch-up rows for a topic. Returns the number of progress rows.
    fn drop_progress(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        topic: &str,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    /// Returns all progress rows, ordered by consumer, topic and partition.
    fn all_progress(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<Listed>>> + Send;
}
