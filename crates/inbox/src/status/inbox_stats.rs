//! Per-consumer table statistics for operators.

use std::collections::BTreeMap;

use sqlx::Pool;

use super::StatusStore;
use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, acquire, expand, sql};
use crate::dead_letters::replay_plan::needs_request;
use crate::dead_letters::unattended;
use crate::failure::{Failure, Reason};
use crate::keys::ProcessedAt;
use crate::transaction::HOUSEKEEPING;
use crate::waiting::blockers::BLOCKS;
use crate::waiting::job_state::JOB_STATE;

/// Row counts of the inbox tables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InboxStats {
    /// Whether the key counts are exact. Otherwise they are estimated from a sample.
    pub counted: bool,
    /// The counts per consumer. Consumers without rows are omitted.
    pub consumers: BTreeMap<ConsumerId, ConsumerStats>,
}

/// Row counts for one consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerStats {
    /// The number of stored keys.
    pub keys: u64,
    /// When the oldest key was claimed. `None` if the count is an estimate.
    pub oldest: Option<ProcessedAt>,
    /// The number of open dead letters, by reason.
    pub letters: BTreeMap<String, u64>,
    /// How many of those will be retried automatically.
    pub retrying: u64,
    /// How many of them a bulk replay skips, because they were rejected, may have taken effect or have a failure job.
    pub undecided: u64,
    /// The number of jobs, and of messages stored for background processing (`mode = stored`).
    pub stored: u64,
    /// How many of those are jobs.
    pub stored_jobs: u64,
    /// The number of jobs, including those that are dead letters too.
    pub jobs: u64,
    /// The number of stored, enqueued, blocked and scheduled messages.
    pub waiting: u64,
    /// The number of order keys blocked by a dead letter.
    pub blocked: u64,
    /// The number of jobs and messages that wait behind a dead letter.
    pub blocked_messages: u64,
    /// The most that one dead letter blocks, and its id.
    pub worst_blocker: Option<(u64, i64)>,
    /// The oldest dead letter that holds a key, and that no retry will release.
    pub holder: Option<i64>,
}

/// One consumer's key count.
#[derive(Clone, Copy, Debug)]
pub struct KeyCount {
    pub consumer: ConsumerId,
    /// The number of keys.
    pub keys: u64,
    /// When the oldest sampled key was claimed.
    pub oldest: Option<ProcessedAt>,
}

/// One consumer's open rows of `dead_letters` with one reason.
#[derive(Clone, Debug)]
struct LetterCount {
    consumer: ConsumerId,
    reason: String,
    open: u64,
    /// How many of them will be retried automatically.
    retrying: u64,
    /// How many of them are scheduled or blocked.
    waiting: u64,
    /// How many of them began as jobs.
    jobs: u64,
    with_failure_job: u64,
}

impl FromRow for LetterCount {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let count = |position| row.at(position).map(i64::unsigned_abs);
        Ok(Self {
            consumer: ConsumerId(row.at(0)?),
            reason: row.at(1)?,
            open: count(2)?,
            retrying: count(3)?,
            waiting: count(4)?,
            jobs: count(5)?,
            with_failure_job: count(6)?,
        })
    }
}

/// Collects table statistics. On PostgreSQL, reads at most about `pages` pages of keys.
pub async fn inbox_stats<DB: StatusStore>(pool: &Pool<DB>, pages: u32) -> Result<InboxStats, Failure> {
    let step = "reading inbox statistics";
    let mut connection = acquire(pool).await?;
    let (counted, keys) = DB::key_counts(&mut connection, pages).timed_by(HOUSEKEEPING, step).await?;
    let letters: Vec<LetterCount> = sql(expand!(
        "
        SELECT consumer, reason, count(*), count(*) FILTER (WHERE retrying_since IS NOT NULL
                                                              AND replay_at IS NOT NULL),
               count(*) FILTER (WHERE replay_at IS NOT NULL OR reason = 'blocked'),
               count(*) FILTER (WHERE {is_job}), count(failure_job)
        FROM handstamp.dead_letters d WHERE closed_at IS NULL
        GROUP BY consumer, reason",
        JOB_STATE
    ))
    .fetch_all(&mut *connection)
    .timed::<DB>(step)
    .await?;
    let blocked: Vec<(i16, i64)> = sql("SELECT consumer, count(*) FROM handstamp.blocked GROUP BY consumer")
        .fetch_all(&mut *connection)
        .timed::<DB>(step)
        .await?;
    let heads: Vec<(i16, i64, i64)> = sql(expand!(
        "SELECT consumer, first_id, behind
         FROM (SELECT consumer, min(id) AS first_id, count(*) - 1 AS behind FROM handstamp.dead_letters
               WHERE order_key IS NOT NULL AND closed_at IS NULL GROUP BY consumer, order_key HAVING count(*) > 1) AS k
         WHERE {blocks k.first_id}",
        BLOCKS
    ))
    .fetch_all(&mut *connection)
    .timed::<DB>(step)
    .await?;
    let mut consumers: BTreeMap<ConsumerId, ConsumerStats> = BTreeMap::new();
    for KeyCount { consumer, keys, oldest } in keys {
        let stats = consumers.entry(consumer).or_default();
        (stats.keys, stats.oldest) = (keys, oldest.filter(|_| counted));
    }
    for LetterCount { consumer, reason, open: count, retrying, waiting, jobs, with_failure_job } in letters {
        let stats = consumers.entry(consumer).or_default();
        stats.jobs += jobs;
        stats.waiting += waiting;
        stats.retrying += retrying;
        stats.undecided += if needs_request(&reason) { count } else { with_failure_job };
        if reason == Reason::Stored.as_str() {
            (stats.stored, stats.stored_jobs) = (count, jobs);
        } else {
            stats.letters.insert(reason, count);
        }
    }
    for (consumer, count) in blocked {
        consumers.entry(ConsumerId(consumer)).or_default().blocked = count.unsigned_abs();
    }
    for (consumer, id, behind) in heads {
        let stats = consumers.entry(ConsumerId(consumer)).or_default();
        stats.blocked_messages += behind.unsigned_abs();
        stats.worst_blocker = stats.worst_blocker.max(Some((behind.unsigned_abs(), id)));
    }
    drop(connection);
    for (consumer, stats) in consumers.iter_mut().filter(|(_, stats)| !stats.letters.is_empty()) {
        stats.holder = unattended::count(pool, *consumer).await?.holder;
    }
    Ok(InboxStats { counted, consumers })
}
