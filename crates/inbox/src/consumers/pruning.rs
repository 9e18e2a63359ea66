//! Retention state: the sweep lease, the retention cutoff, and when each partition last caught up.

use crate::db::{ConsumerId, Dialect, Fragments, FromRow, Row, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::keys::ProcessedAt;
use crate::transaction::TransactionStore;
pub use handstamp_core::partition::LogEnd;
use handstamp_core::partition::TrackedPartition;

/// The record of a consumer's sweeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepRecord {
    /// The minimum retention in seconds, or `None` to retain keys indefinitely.
    pub window: Option<i64>,
    /// The holder of the sweep lease.
    pub sweeper: Option<String>,
    /// When the sweep lease expires.
    pub held_until: Option<ProcessedAt>,
    /// When the next sweep is due. 0 means immediately.
    pub due: i32,
    /// The retention cutoff: keys claimed before it may have been pruned. Never decreases.
    pub forgotten_before: Option<ProcessedAt>,
    /// The claim time of the oldest key that the last complete sweep left.
    pub oldest: Option<ProcessedAt>,
    /// When the last complete sweep ended.
    pub swept_at: Option<ProcessedAt>,
}

impl FromRow for SweepRecord {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let time = |name| row.get::<Option<i32>>(name).map(|at| at.map(ProcessedAt));
        Ok(Self {
            window: row.get("window_seconds")?,
            sweeper: row.get("sweeper")?,
            held_until: time("held_until")?,
            due: row.get("due")?,
            forgotten_before: time("forgotten_before")?,
            oldest: time("oldest")?,
            swept_at: time("swept_at")?,
        })
    }
}

/// When a consumer last caught up with a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// The partition, as stored in its progress row.
    pub partition: TrackedPartition,
    /// The time before which every published record is processed. `None` if it was never seen to catch up.
    pub caught_up_at: Option<ProcessedAt>,
    /// The time since which the consumer is known to be behind, if it is.
    pub behind_since: Option<ProcessedAt>,
}

impl FromRow for CatchUpStatus {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let time = |name| row.get::<Option<i32>>(name).map(|at| at.map(ProcessedAt));
        Ok(Self {
            partition: TrackedPartition::from_row(row)?,
            caught_up_at: time("caught_up_at")?,
            behind_since: time("behind_since")?,
        })
    }
}

/// Sets the retention in seconds, creating the sweep record if necessary.
pub(crate) async fn declare_window<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    seconds: Option<i64>,
) -> Result<(), Failure> {
    sql("
        INSERT INTO handstamp.sweeps AS s (consumer, window_seconds) VALUES ($1, $2)
        ON CONFLICT (consumer) DO UPDATE SET window_seconds = $2
        WHERE s.window_seconds IS DISTINCT FROM $2")
    .bind(consumer.0)
    .bind(seconds)
    .execute(connection)
    .timed::<DB>("recording the retention window")
    .await
    .map(drop)
}

const SWEEP: Fragments = &[(
    "select_sweep",
    "SELECT window_seconds, sweeper, held_until, due, forgotten_before, oldest, swept_at
     FROM handstamp.sweeps WHERE consumer = $1",
)];

/// Reads the sweep record without locking it.
pub(crate) async fn sweep_record<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<Option<SweepRecord>, Failure> {
    sql(expand!("{select_sweep}", SWEEP))
        .bind(consumer.0)
        .fetch_optional(connection)
        .timed::<DB>("reading the sweep status")
        .await
}

/// Locks the sweep record until the transaction ends.
pub(crate) async fn lock_sweep<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<Option<SweepRecord>, Failure> {
    sql(expand!("{select_sweep} {FOR UPDATE}", SWEEP))
        .bind(consumer.0)
        .fetch_optional(connection)
        .timed::<DB>("acquiring the sweep lease")
        .await
}

/// Like [`lock_sweep`], but returns `None` instead of waiting.
pub(crate) async fn try_lock_sweep<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<Option<SweepRecord>, Failure> {
    sql(expand!("{select_sweep} {FOR UPDATE SKIP LOCKED}", SWEEP))
        .bind(consumer.0)
        .fetch_optional(connection)
        .timed::<DB>("acquiring the sweep lease")
        .await
}

/// Updates a locked sweep record, except for its `window`.
pub(crate) async fn write_sweep<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    record: &SweepRecord,
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.sweeps
        SET sweeper = $2, held_until = $3, due = $4, forgotten_before = {greatest forgotten_before, $5},
            oldest = $6, swept_at = $7
        WHERE consumer = $1")
    .bind(consumer.0)
    .bind(&record.sweeper)
    .bind(record.held_until.map(|at| at.0))
    .bind(record.due)
    .bind(record.forgotten_before.map(|at| at.0))
    .bind(record.oldest.map(|at| at.0))
    .bind(record.swept_at.map(|at| at.0))
    .execute(connection)
    .timed::<DB>("updating the sweep record")
    .await
    .map(drop)
}

/// Returns the catch-up status of each partition for which the consumer has a progress row.
pub(crate) async fn catch_up_status<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<Vec<CatchUpStatus>, Failure> {
    sql("
        SELECT p.topic, p.partition, p.cluster, p.topic_id, p.incarnation, r.caught_up_at,
               CASE WHEN p.next < r.mark_end THEN r.mark_at END AS behind_since
        FROM handstamp.progress p
        LEFT JOIN handstamp.caught_up r ON r.consumer = p.consumer AND r.topic = p.topic
          AND r.partition = p.partition AND r.cluster = p.cluster AND r.topic_id = p.topic_id
        WHERE p.consumer = $1 ORDER BY p.topic, p.partition")
    .bind(consumer.0)
    .fetch_all(connection)
    .timed::<DB>("reading catch-up times")
    .await
}

/// Records the logs' end offsets at time `at` as marks. Keeps an earlier mark that has not been reached yet.
pub(crate) async fn mark<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    at: ProcessedAt,
    ends: &[LogEnd],
) -> Result<(), Failure> {
    for LogEnd { partition, end } in ends {
        sql("
            INSERT INTO handstamp.caught_up AS r
                (consumer, topic, partition, cluster, topic_id, mark_at, mark_end)
            VALUES ($1, $2, $3, $4, $5, $6, $7)
            ON CONFLICT (consumer, topic, partition) DO UPDATE
            SET caught_up_at = CASE WHEN r.cluster = $4 AND r.topic_id = $5 THEN r.caught_up_at END,
                cluster = $4, topic_id = $5, mark_at = $6, mark_end = $7
            WHERE r.mark_at IS NULL OR r.cluster <> $4 OR r.topic_id <> $5")
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(at.0)
        .bind(end)
        .execute(connection)
        .timed::<DB>("recording catch-up times")
        .await?;
    }
    Ok(())
}

/// Advances `caught_up_at` for each partition whose progress has reached its mark.
pub(crate) async fn reach_marks<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
) -> Result<(), Failure> {
    sql("
        UPDATE handstamp.caught_up AS r
        SET caught_up_at = {greatest r.caught_up_at, r.mark_at}, mark_at = NULL, mark_end = NULL
        FROM handstamp.progress p
        WHERE r.consumer = $1 AND p.consumer = $1 AND p.topic = r.topic AND p.partition = r.partition
          AND p.cluster = r.cluster AND p.topic_id = r.topic_id AND p.next >= r.mark_end")
    .bind(consumer.0)
    .execute(connection)
    .timed::<DB>("recording catch-up times")
    .await
    .map(drop)
}
