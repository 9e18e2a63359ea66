//! Each consumer's progress in each partition: the database's own copy of the offsets.

mod confirm;
pub mod moves;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub mod reread;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
pub mod truncation;

use std::ops::Range;
use std::sync::{Arc, LazyLock};

use serde_json::json;
use sqlx::Pool;
use uuid::Uuid;

pub use self::confirm::confirm;
use super::queues;
use crate::db::{self, Consumer, ConsumerId, Dialect, FromRow, Row, Timed as _, acquire, audit, sql, within};
use crate::failure::{Failure, FailureKind};
use crate::transaction::tracking::{decode_anchor, multirange, offsets};
use crate::transaction::{HOUSEKEEPING, Tracking, Transaction, TransactionStore};
use handstamp_core::key::KeySource;
use handstamp_core::message::{Message, Position};
pub use handstamp_core::partition::TrackedPartition;
use handstamp_flow::truncation::Anchor;
use handstamp_flow::{Crashed, NextOffset, Offset, OutOfOrderOffsets, ProcessedOffsets, Restarts};

/// The statements that write many progress rows.
pub trait ProgressStore: TransactionStore {
    /// Writes watermarks. Returns for each whether its row matched.
    fn save_progress(
        connection: &mut Self::Connection,
        saves: &[Save],
    ) -> impl Future<Output = sqlx::Result<Vec<bool>>> + Send;

    /// Writes the rows' restart history.
    fn save_restarts(
        connection: &mut Self::Connection,
        rows: &[RestartUpdate],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}

/// The value of [`Progress::log_end`] when the log was truncated at an unknown offset.
pub const UNKNOWN_END: i64 = -1;

/// A progress row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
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
static PROCESS: LazyLock<i64> = LazyLock::new(|| Uuid::now_v7().as_u64_pair().1.cast_signed());

/// The columns that hold [`Restarts`].
pub(super) struct StoredRestarts {
    pub started: Option<i64>,
    pub starts: i32,
    pub crashed: Option<i64>,
    pub crashes: i32,
    pub handled_by: Option<i64>,
}

impl From<&Restarts> for StoredRestarts {
    fn from(Restarts { from, count, crashed, is_handled }: &Restarts) -> Self {
        let number = |count: u32| i32::try_from(count).unwrap_or(i32::MAX);
        Self {
            started: from.map(|from| from.0),
            starts: number(*count),
            crashed: crashed.map(|crashed| crashed.offset.0),
            crashes: number(crashed.map_or(0, |crashed| crashed.times)),
            handled_by: is_handled.then_some(*PROCESS),
        }
    }
}

impl FromRow for Restarts {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let count = |name| row.get::<i32>(name).map(|stored| u32::try_from(stored).unwrap_or(0));
        let times = count("crashes")?;
        Ok(Self {
            from: row.get::<Option<i64>>("started")?.map(NextOffset),
            count: count("starts")?,
            crashed: row
                .get::<Option<i64>>("crashed")?
                .map(|offset| Crashed { offset: Offset(offset), times }),
            // A marker that this process wrote does not indicate a crash, because the process is still running.
            is_handled: row.get::<Option<i64>>("handled_by")?.is_some_and(|process| process != *PROCESS),
        })
    }
}

impl FromRow for TrackedPartition {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            topic: row.get::<String>("topic")?.into(),
            partition: row.get("partition")?,
            cluster: row.get::<String>("cluster")?.into(),
            topic_id: row.get("topic_id")?,
            incarnation: row.get("incarnation")?,
        })
    }
}

impl FromRow for Progress {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            partition: TrackedPartition::from_row(row)?,
            next: row.get("next")?,
            passed: row.get("passed")?,
            floor: row.get("floor")?,
            log_end: row.get("log_end")?,
            anchor: decode_anchor(row.get::<Option<Vec<u8>>>("anchor")?.as_deref()),
            restarts: Restarts::from_row(row)?,
        })
    }
}

impl FromRow for ProcessedOffsets {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            passed: NextOffset(row.get("passed")?),
            ahead: offsets(&row.get::<String>("ahead")?)?,
            skipped: offsets(&row.get::<String>("skipped")?)?,
            log_end: row.get::<Option<i64>>("log_end")?.map(NextOffset),
        })
    }
}

/// An update to a progress row's restart history.
#[derive(Clone, Debug)]
pub struct RestartUpdate {
    pub consumer: ConsumerId,
    /// The partition. The update is skipped if its row has since been reset.
    pub partition: Arc<TrackedPartition>,
    /// The history of starts that made no progress.
    pub restarts: Restarts,
}

/// A progress row with its consumer's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    pub consumer: String,
    /// The row.
    pub progress: Progress,
    /// When it was last written, in Unix seconds.
    pub updated_at: i64,
}

impl FromRow for Listed {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            consumer: row.get("name")?,
            progress: Progress::from_row(row)?,
            updated_at: row.get("updated_at")?,
        })
    }
}

/// A request to persist a watermark that advanced outside an inbox transaction.
#[derive(Clone, Debug)]
pub struct Save {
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

/// Returns whether any of the consumers with these ids has a progress row.
pub async fn exists<DB: TransactionStore>(pool: &Pool<DB>, consumers: &[i16]) -> Result<bool, Failure> {
    sql("SELECT EXISTS (SELECT 1 FROM handstamp.progress WHERE consumer {in $1})")
        .bind_list(consumers)
        .fetch_one(&mut *acquire(pool).await?)
        .timed::<DB>("reading progress")
        .await
}

/// Returns a consumer's progress rows for `topic`.
pub async fn read<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    topic: &str,
) -> Result<Vec<Progress>, Failure> {
    rows::<DB>(&mut *acquire(pool).await?, consumer, topic).await
}

/// Returns a consumer's rows for a topic, ordered by partition.
pub(super) async fn rows<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    topic: &str,
) -> Result<Vec<Progress>, Failure> {
    sql("
        SELECT topic, partition, cluster, topic_id, incarnation, next, passed, floor, log_end, anchor,
               started, starts, crashed, crashes, handled_by
        FROM handstamp.progress WHERE consumer = $1 AND topic = $2 ORDER BY partition")
    .bind(consumer.0)
    .bind(topic)
    .fetch_all(connection)
    .timed::<DB>("reading the progress")
    .await
}

/// Locks a progress row and returns its processed offsets. Returns `None` if the row is missing or has a different topic
/// id or cluster.
pub(super) async fn lock_offsets<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
) -> Result<Option<ProcessedOffsets>, Failure> {
    sql("
        SELECT passed, ahead::text, skipped::text, log_end FROM handstamp.progress
        WHERE consumer = $1 AND topic = $2 AND partition = $3 AND cluster = $4 AND topic_id = $5
        {FOR UPDATE}")
    .bind(consumer.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .fetch_optional(connection)
    .timed::<DB>("locking the progress")
    .await
}

/// Inserts a row unless there is one.
async fn insert<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
    next: i64,
) -> Result<(), Failure> {
    sql("
        INSERT INTO handstamp.progress (consumer, topic, partition, cluster, topic_id, next, passed, skipped)
        VALUES ($1, $2, $3, $4, $5, $6, $6, int8multirange(int8range(0, $6)))
        ON CONFLICT DO NOTHING")
    .sqlite(
        "INSERT INTO handstamp.progress (consumer, topic, partition, cluster, topic_id, next, passed, skipped)
         VALUES ($1, $2, $3, $4, $5, $6, $6, iif($6 > 0, '{[0,' || $6 || ')}', '{}'))
         ON CONFLICT DO NOTHING",
    )
    .bind(consumer.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .bind(next)
    .execute(connection)
    .timed::<DB>("creating a progress row")
    .await
    .map(drop)
}

/// Creates a partition's progress row if it has none, and returns the stored row. Ignores the incarnation of
/// `partition`.
pub async fn create<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    partition: &TrackedPartition,
    next: i64,
) -> Result<Progress, Failure> {
    let failed = |error| Failure::environment("creating a progress row", error);
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    insert::<DB>(connection, consumer, partition, next).await?;
    let mut rows = rows::<DB>(connection, consumer, &partition.topic).await?;
    transaction.commit().await?;
    let found = rows.iter().position(|row| row.partition.partition == partition.partition);
    found.map(|index| rows.swap_remove(index)).ok_or_else(|| failed(sqlx::Error::RowNotFound))
}

/// Creates a new consumer's progress rows for all partitions atomically. Existing rows are unchanged.
/// After an error, retrying is safe.
pub async fn begin<DB: TransactionStore>(
    pool: &Pool<DB>,
    rows: &[(ConsumerId, TrackedPartition, i64)],
) -> Result<(), Failure> {
    let mut transaction = moves::begin_long(pool).await?;
    for (consumer, partition, next) in rows {
        insert::<DB>(transaction.connection(), *consumer, partition, *next).await?;
    }
    transaction.commit().await
}

/// Persists the history of starts that made no progress.
/// After an error, retrying is safe.
pub async fn save_restarts<DB: ProgressStore>(
    pool: &Pool<DB>,
    rows: &[RestartUpdate],
) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    DB::save_restarts(transaction.connection(), rows).timed::<DB>("counting restarts").await?;
    transaction.commit().await
}

/// Records that the last start of each of these rows ended without a crash.
pub async fn clear_starts<DB: TransactionStore>(
    pool: &Pool<DB>,
    rows: &[(ConsumerId, Arc<TrackedPartition>)],
) -> Result<(), Failure> {
    let mut connection = acquire(pool).await?;
    for (consumer, partition) in rows {
        sql("
            UPDATE handstamp.progress SET starts = 0
            WHERE consumer = $1 AND topic = $2 AND partition = $3 AND starts > 0")
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .execute(&mut *connection)
        .timed::<DB>("counting restarts")
        .await?;
    }
    Ok(())
}

/// Advances a consumer to `low`, past unprocessed offsets that Kafka has deleted. Records the gap `row.next..low` in
/// the audit log.
///
/// # Errors
/// `Superseded` if the row was reset or removed since it was read; `Environment` or `CommitUnknown`.
pub async fn skip_gap<DB: ProgressStore>(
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
    let written = DB::save_progress(connection, &save).timed::<DB>("skipping deleted offsets").await?;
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
pub async fn save<DB: ProgressStore>(pool: &Pool<DB>, saves: &[Save]) -> Result<Vec<Saved>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let written = DB::save_progress(connection, saves).timed::<DB>("saving the progress").await?;
    let mut results = Vec::with_capacity(saves.len());
    for (save, written) in saves.iter().zip(written) {
        results.push(if written {
            Saved::Written
        } else {
            let topic = &save.tracking.partition.topic;
            evaluate(save, &rows::<DB>(connection, save.consumer, topic).await?)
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
pub async fn reset<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &str,
    partition: &TrackedPartition,
    next: i64,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let row = db::consumer::find::<DB>(connection, consumer).await?;
    let processed = lock_offsets::<DB>(connection, row.id, partition).await?.unwrap_or_default();
    write_reset::<DB>(connection, "progress reset", &row, partition, next, &processed).await?;
    transaction.commit().await
}

/// Resets a locked row and records that as `action`.
pub(super) async fn write_reset<DB: TransactionStore>(
    connection: &mut DB::Connection,
    action: &str,
    consumer: &Consumer,
    partition: &TrackedPartition,
    next: i64,
    processed: &ProcessedOffsets,
) -> Result<(), Failure> {
    let failed = |error| Failure::environment("resetting the progress", error);
    if let Some(NextOffset(log_end)) = processed.log_end {
        // Where the worker could not find the truncation, the operator's offset locates it.
        let log_end = if log_end == UNKNOWN_END { next } else { log_end };
        sql("
            UPDATE handstamp.progress SET anchor = NULL
            WHERE consumer = $1 AND topic = $2 AND partition = $3")
        .bind(consumer.id.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .execute(connection)
        .timed::<DB>("resetting the progress")
        .await?;
        // Other records have the offsets from `log_end` on now, so their waiting rows are detached from the log.
        crate::waiting::transitions::detach::<DB>(connection, consumer.id, partition, log_end).await?;
        if consumer.key_definition == KeySource::Position.to_string() {
            release_positions::<DB>(connection, consumer.id, partition, log_end..processed.end().0)
                .await
                .map_err(failed)?;
        }
    }
    let processed = processed.reset(NextOffset(next));
    sql("
        INSERT INTO handstamp.progress AS p (consumer, topic, partition, cluster, topic_id, next, floor,
                                             passed, ahead, skipped)
        VALUES ($1, $2, $3, $4, $5, $6, $6, $7, $8::text::int8multirange, $9::text::int8multirange)
        ON CONFLICT (consumer, topic, partition) DO UPDATE
        SET cluster = $4, topic_id = $5, next = $6, floor = $6, passed = excluded.passed,
            ahead = excluded.ahead,
            skipped = excluded.skipped, log_end = NULL, incarnation = p.incarnation + 1,
            anchor = CASE WHEN p.cluster = $4 AND p.topic_id = $5 THEN p.anchor END,
            started = NULL, starts = 0, crashed = NULL, crashes = 0, handled_by = NULL, updated_at = {now}")
    .bind(consumer.id.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .bind(next)
    .bind(processed.passed.0)
    .bind(multirange(&processed.ahead))
    .bind(multirange(&processed.skipped))
    .execute(connection)
    .timed::<DB>("resetting the progress")
    .await?;
    let details = json!({ "topic": *partition.topic, "partition": partition.partition, "next": next });
    audit::record::<DB>(connection, action, Some(&consumer.name), &details).await
}

/// Deletes the keys that `key = position` stored for offsets that now belong to other records.
async fn release_positions<DB: TransactionStore>(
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
pub async fn adopt_topic_id<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    topic: &TrackedPartition,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    for update in [
        "UPDATE handstamp.progress SET topic_id = $4
         WHERE consumer = $1 AND topic = $2 AND cluster = $3 AND topic_id = $5",
        "UPDATE handstamp.caught_up SET topic_id = $4
         WHERE consumer = $1 AND topic = $2 AND cluster = $3 AND topic_id = $5",
        crate::waiting::transitions::ADOPT_TOPIC_ID,
    ] {
        sql(update)
            .bind(consumer.0)
            .bind(&*topic.topic)
            .bind(&*topic.cluster)
            .bind(topic.topic_id)
            .bind(Uuid::nil())
            .execute(transaction.connection())
            .timed::<DB>("storing a topic's id")
            .await?;
    }
    transaction.commit().await
}

/// How many seconds a row must be unchanged before it can be dropped. A worker writes its partitions' rows several
/// times a minute.
const MIN_IDLE_SECONDS: i64 = 300;

/// Deletes the progress rows of a topic that a consumer no longer reads, and returns their count.
///
/// # Errors
/// `Configuration` if the consumer does not exist, has no rows for the topic, or wrote one in the last five minutes;
/// `Environment` or `CommitUnknown`.
pub async fn drop_topic<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: &str,
    topic: &str,
) -> Result<u64, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let row = db::consumer::find::<DB>(connection, consumer).await?;
    let idle_seconds: Option<i64> = sql("
        SELECT {unix {now} - max(updated_at)}
        FROM handstamp.progress WHERE consumer = $1 AND topic = $2")
    .bind(row.id.0)
    .bind(topic)
    .fetch_one(connection)
    .timed::<DB>("dropping progress")
    .await?;
    let refusal = match idle_seconds {
        None => format!("consumer `{consumer}` has no stored offsets for topic `{topic}`"),
        Some(seconds) if seconds < MIN_IDLE_SECONDS => format!(
            "a worker updated the offsets of `{consumer}` on topic `{topic}` {seconds} s ago; unsubscribe \
             or stop it, then retry after five minutes"
        ),
        Some(_) => {
            sql("DELETE FROM handstamp.caught_up WHERE consumer = $1 AND topic = $2")
                .bind(row.id.0)
                .bind(topic)
                .execute(connection)
                .timed::<DB>("dropping progress")
                .await?;
            let dropped = sql("DELETE FROM handstamp.progress WHERE consumer = $1 AND topic = $2")
                .bind(row.id.0)
                .bind(topic)
                .execute(connection)
                .timed::<DB>("dropping progress")
                .await?;
            queues::unregister_topic::<DB>(connection, row.id, topic).await?;
            let details = json!({ "topic": topic, "rows": dropped });
            audit::record::<DB>(connection, "progress drop", Some(consumer), &details).await?;
            transaction.commit().await?;
            return Ok(dropped);
        }
    };
    Err(Failure::new(FailureKind::Configuration, refusal))
}

/// Returns all progress rows, ordered by consumer, topic and partition.
pub async fn list<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<Listed>, Failure> {
    sql("
        SELECT c.name, {unix p.updated_at} AS updated_at, p.topic, p.partition, p.cluster,
               p.topic_id, p.incarnation, p.next, p.passed, p.floor, p.log_end, p.started, p.starts,
               p.crashed, p.crashes,
               p.handled_by, p.anchor
        FROM handstamp.progress p JOIN handstamp.consumers c ON c.id = p.consumer
        ORDER BY c.name, p.topic, p.partition")
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading the progress")
    .await
}
