//! The status that workers report through the database. It decides whether a worker joins a group, and when a deploy has ended.

use std::collections::BTreeMap;
use std::ops::Add;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sqlx::Pool;
use uuid::Uuid;

use super::{Caveat, StatusStore};
use crate::compact::CollectTree as _;
use crate::consumers;
use crate::db::consumer::HEARTBEAT_TIMEOUT;
use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::{Connections, SharedConnection, TransactionStore};
use handstamp_flow::Build;

/// How many seconds of message counts are kept: a day, and a margin for the console's longest chart interval.
const ACTIVITY_RETENTION: i64 = 25 * 3_600;

/// How many seconds a silent worker's row is kept. If the worker returns later, its totals are counted again.
const HEARTBEAT_RETENTION: i64 = 7 * 86_400;

/// One worker's view of one consumer. Stored as JSON, which other releases must be able to read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerStatus {
    /// The worker's host name.
    pub host: String,
    /// Whether the worker has shut down.
    pub exited: bool,
    /// The error that shut it down.
    pub error: Option<String>,
    /// The consumer's Kafka group. A worker that has exited names it only if it has read there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Whether the worker is no member of that group.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_outside: bool,
    /// The partitions assigned to it or, outside its group, those for which it stays out.
    pub partitions: Vec<AssignedPartition>,
    /// The partitions that no worker of this database reads for this consumer, by topic.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unread: BTreeMap<String, Vec<i32>>,
    /// Conditions that block processing, other than halted partitions.
    pub problems: Vec<String>,
    /// Conditions that need attention if they last.
    pub warnings: Vec<String>,
    /// What its handler's options ignore or turn off.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<Caveat>,
    /// Its handler's `when` filter, only for comparison with other workers'. `None` unless a worker runs the handler.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Set if its handler can apply an event again once the key is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reapply: Option<ReapplyTerms>,
    /// Its executable's hash, once a dead letter waits for another build.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build: Option<i64>,
    /// Whether the report is about webhooks or `apply`, and not from a worker. It exists only while they fail.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub direct: bool,
    /// The number of this heartbeat among the worker's, if it reads a queue. Such a heartbeat survives a crash of
    /// the database, and one with a lower number never replaces it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// The Unix time up to which each of the consumer's queues was processed. If this heartbeat survives, so did that work.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub caught_up: BTreeMap<String, i64>,
}

/// What an operator who applies a handler's events again must know about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ReapplyTerms {
    pub has_filter: bool,
    /// Whether it can submit jobs or publish events, whose ids depend on their order.
    pub has_outputs: bool,
}

/// A partition in a [`WorkerStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedPartition {
    pub topic: String,
    pub partition: i32,
    /// Why the worker halted it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub halted: Option<String>,
}

/// Numbers of messages by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageCounts {
    /// Messages whose handler ran and committed.
    pub applied: i64,
    /// Messages skipped because they had been applied before.
    pub duplicates: i64,
    /// Attempts that failed.
    pub failed: i64,
    /// Messages that were parked.
    pub parked: i64,
    /// Messages that did not match `when`.
    pub filtered: i64,
    /// Tombstones that were skipped, because the handler or its key needs a payload.
    pub tombstones: i64,
}

impl Add for MessageCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            applied: self.applied + other.applied,
            duplicates: self.duplicates + other.duplicates,
            failed: self.failed + other.failed,
            parked: self.parked + other.parked,
            filtered: self.filtered + other.filtered,
            tombstones: self.tombstones + other.tombstones,
        }
    }
}

impl FromRow for MessageCounts {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            applied: row.at(0)?,
            duplicates: row.at(1)?,
            failed: row.at(2)?,
            parked: row.at(3)?,
            filtered: row.at(4)?,
            tombstones: row.at(5)?,
        })
    }
}

/// A worker's latest report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The consumer it describes.
    pub consumer: ConsumerId,
    /// Seconds since it was written.
    pub age: i64,
    /// The report.
    pub status: WorkerStatus,
}

impl Heartbeat {
    /// Returns whether the worker is still running.
    #[must_use]
    pub fn is_live(&self) -> bool {
        !self.status.exited && self.age < HEARTBEAT_TIMEOUT
    }

    /// Returns whether the worker is running, and has partitions of this Kafka group.
    #[must_use]
    pub fn reads_in(&self, group: &str) -> bool {
        let WorkerStatus { group: own, is_outside, partitions, .. } = &self.status;
        self.is_live() && !is_outside && !partitions.is_empty() && own.as_deref() == Some(group)
    }

    /// Returns whether the worker has exited after reading in this Kafka group.
    #[must_use]
    pub fn has_left(&self, group: &str) -> bool {
        self.status.exited && self.status.group.as_deref() == Some(group)
    }
}

impl FromRow for Heartbeat {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        let status = serde_json::from_str(&row.get::<String>("status")?).map_err(sqlx::Error::decode)?;
        Ok(Self { consumer: ConsumerId(row.get("consumer")?), age: row.get("age")?, status })
    }
}

/// A partition that is not consumed until an operator intervenes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaltedPartition {
    pub consumer: String,
    pub topic: String,
    pub partition: i32,
    /// The cause, and how to recover.
    pub reason: String,
}

/// Writes a heartbeat. `totals` count from the worker's start, so a failed or repeated write does not skew the
/// activity.
pub async fn write<DB: StatusStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    worker: Uuid,
    totals: MessageCounts,
    status: &WorkerStatus,
) -> Result<(), Failure> {
    write_all(&SharedConnection::new(pool), worker, &[(consumer, totals, status.clone())]).await
}

/// Like [`write()`], for several consumers.
pub async fn write_all<DB: StatusStore>(
    shared: &SharedConnection<DB>,
    worker: Uuid,
    rows: &[(ConsumerId, MessageCounts, WorkerStatus)],
) -> Result<(), Failure> {
    let rows: Vec<_> = rows
        .iter()
        .map(|(id, totals, status)| (*id, *totals, serde_json::json!(status).to_string()))
        .collect();
    let mut guard = shared.borrow().await?;
    let written =
        DB::write_heartbeats(guard.connection(), worker, &rows).timed::<DB>("writing a heartbeat").await;
    guard.finish(written)
}

/// Returns a worker's stored heartbeat, and the `caught_up` for its next one.
pub async fn stored<DB: TransactionStore>(
    shared: &SharedConnection<DB>,
    consumer: ConsumerId,
    worker: Uuid,
) -> Result<(WorkerStatus, BTreeMap<String, i64>), Failure> {
    let mut guard = shared.borrow().await?;
    let read = async {
        let stored: Vec<String> =
            sql("SELECT status FROM handstamp.heartbeats WHERE consumer = $1 AND worker = $2")
                .bind(consumer.0)
                .bind(worker)
                .fetch_all(guard.connection())
                .timed::<DB>("reading a heartbeat")
                .await?;
        Ok((stored, consumers::queues::read::<DB>(guard.connection(), consumer).await?))
    }
    .await;
    let (stored, queues) = guard.finish(read)?;
    let status = stored.first().and_then(|status| serde_json::from_str(status).ok());
    let caught_up = queues.into_iter().filter_map(|queue| Some((queue.source, queue.caught_up_at?.unix())));
    Ok((status.unwrap_or_default(), caught_up.collect_map()))
}

/// Adds counts to a consumer's activity, for a process that writes no heartbeats.
pub async fn add_activity<DB: StatusStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    counts: MessageCounts,
) -> Result<(), Failure> {
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    let added =
        DB::add_activity(&mut connection, consumer, counts).timed::<DB>("writing message counts").await;
    connections.give_back(connection);
    added
}

/// Deletes one heartbeat.
pub async fn withdraw<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    worker: Uuid,
) -> Result<(), Failure> {
    sql("DELETE FROM handstamp.heartbeats WHERE consumer = $1 AND worker = $2")
        .bind(consumer.0)
        .bind(worker)
        .execute(&mut *acquire(pool).await?)
        .timed::<DB>("deleting a heartbeat")
        .await
        .map(drop)
}

/// Returns the most and the least time that can have passed since a process applied a message of this consumer. Returns
/// `None` if none has in the last hour.
pub async fn last_applied<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Option<[Duration; 2]>, Failure> {
    let age: Option<i64> = sql("
        SELECT {unix_now} - max(at) FROM handstamp.activity
        WHERE consumer = $1 AND at > {unix_now} - 3600 AND applied > 0")
    .bind(consumer.0)
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>("reading message counts")
    .await?;
    // A bucket covers ten seconds, and counts reach it with the next heartbeat.
    Ok(age.map(|age| [age + 7, age - 10].map(|seconds| Duration::from_secs(seconds.try_into().unwrap_or(0)))))
}

/// Deletes a consumer's expired heartbeats and message counts.
pub async fn prune<DB: TransactionStore>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    // Like the other writes, this commits asynchronously.
    let pruned = sql("
        WITH heartbeats AS (
            DELETE FROM handstamp.heartbeats
            WHERE consumer = $1 AND seen_at < extract(epoch FROM now())::int8 - $2
        ), buckets AS (
            DELETE FROM handstamp.activity WHERE consumer = $1 AND at < extract(epoch FROM now())::int8 - $3
        )
        SELECT set_config('synchronous_commit', 'off', true)")
    .sqlite(
        "DELETE FROM handstamp.heartbeats WHERE consumer = $1 AND seen_at < unixepoch() - $2;
         DELETE FROM handstamp.activity WHERE consumer = $1 AND at < unixepoch() - $3",
    )
    .bind(consumer.0)
    .bind(HEARTBEAT_RETENTION)
    .bind(ACTIVITY_RETENTION)
    .execute(&mut **connection)
    .timed::<DB>("pruning heartbeats")
    .await;
    connections.give_back(connection);
    pruned.map(drop)
}

/// Returns the workers' recent heartbeats, and each consumer's last one however old it is. The newest come first.
pub async fn latest<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<Heartbeat>, Failure> {
    read(pool, false).await
}

/// Returns the build of each running worker of a consumer, if it has reported one.
pub async fn builds<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Vec<Option<Build>>, Failure> {
    let running =
        latest(pool).await?.into_iter().filter(|worker| worker.consumer == consumer && worker.is_live());
    Ok(running.map(|worker| worker.status.build.map(Build)).collect())
}

/// Returns the current reports of failing webhooks and `apply` calls.
pub async fn direct<DB: TransactionStore>(pool: &Pool<DB>) -> Result<Vec<Heartbeat>, Failure> {
    Ok(read(pool, true).await?.into_iter().filter(Heartbeat::is_live).collect())
}

async fn read<DB: TransactionStore>(pool: &Pool<DB>, direct: bool) -> Result<Vec<Heartbeat>, Failure> {
    // An error text cannot match the pattern, because JSON escapes its quotes.
    sql(r#"
        SELECT consumer, age, status
        FROM (SELECT consumer, worker, status, {unix_now} - seen_at AS age,
                     rank() OVER (PARTITION BY consumer ORDER BY seen_at DESC) AS place
              FROM handstamp.heartbeats WHERE (status LIKE '%"direct":true%') = $2) AS ranked
        WHERE age < $1 OR place = 1 ORDER BY age, worker DESC"#)
    .bind(HEARTBEAT_TIMEOUT)
    .bind(direct)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading heartbeats")
    .await
}

/// Returns the partitions that running workers have, each with its consumer.
pub async fn assigned<DB: TransactionStore>(
    shared: &SharedConnection<DB>,
) -> Result<Vec<(ConsumerId, AssignedPartition)>, Failure> {
    let mut guard = shared.borrow().await?;
    let recent = sql("SELECT consumer, status FROM handstamp.heartbeats WHERE seen_at > {unix_now} - $1")
        .bind(HEARTBEAT_TIMEOUT)
        .fetch_all(guard.connection())
        .timed::<DB>("reading heartbeats")
        .await;
    let recent: Vec<(i16, String)> = guard.finish(recent)?;
    // The last heartbeat of a worker that has exited lists no partitions.
    Ok(recent
        .into_iter()
        .filter_map(|(id, status)| Some((id, serde_json::from_str::<WorkerStatus>(&status).ok()?)))
        .filter(|(_, status)| !status.is_outside)
        .flat_map(|(id, status)| status.partitions.into_iter().map(move |listed| (ConsumerId(id), listed)))
        .collect())
}

/// Returns the halted partitions, ordered by consumer, topic and partition.
///
/// A halt is listed while a running worker reports it. A halt after log truncation is recorded in the progress row, so
/// it is also listed while no worker runs.
pub async fn halted_partitions<DB: TransactionStore>(
    pool: &Pool<DB>,
) -> Result<Vec<HaltedPartition>, Failure> {
    let mut reasons = BTreeMap::new();
    // A killed worker looks alive for a while, so the newest report of a partition wins.
    for heartbeat in latest(pool).await?.into_iter().filter(Heartbeat::is_live) {
        for AssignedPartition { topic, partition, halted } in heartbeat.status.partitions {
            reasons.entry((heartbeat.consumer.0, topic, partition)).or_insert(halted);
        }
    }
    let consumers = consumers::list(pool).await?;
    let truncated: Vec<(i16, String, i32)> =
        sql("SELECT consumer, topic, partition FROM handstamp.progress WHERE log_end IS NOT NULL")
            .fetch_all(&mut *acquire(pool).await?)
            .timed::<DB>("reading halted partitions")
            .await?;
    for key in truncated {
        reasons.entry(key).or_default().get_or_insert_with(|| {
            "the log was truncated below the processed offset; choose where to resume with `handstamp progress reset`"
                .to_owned()
        });
    }
    let mut halted = Vec::new();
    for consumer in consumers {
        for ((id, topic, partition), reason) in &mut reasons {
            if *id == consumer.id.0
                && consumer.topics.contains(topic)
                && let Some(reason) = reason.take()
            {
                halted.push(HaltedPartition {
                    consumer: consumer.name.clone(),
                    topic: topic.clone(),
                    partition: *partition,
                    reason,
                });
            }
        }
    }
    Ok(halted)
}

/// Returns each consumer's counts in `intervals` consecutive intervals of `step` seconds, oldest first.
///
/// `step` must be a multiple of ten. The last interval is the current, incomplete one. Idle consumers are omitted.
pub async fn activity<DB: TransactionStore>(
    pool: &Pool<DB>,
    step: u16,
    intervals: u16,
) -> Result<BTreeMap<ConsumerId, Vec<MessageCounts>>, Failure> {
    let buckets: Vec<Bucket> = sql("
        SELECT consumer, (at - since) / $1, sum(applied)::int8, sum(duplicates)::int8, sum(failed)::int8,
               sum(parked)::int8, sum(filtered)::int8, sum(tombstones)::int8
        FROM handstamp.activity, (SELECT ({unix_now} / $1 + 1 - $2) * $1 AS since) AS bounds
        WHERE at >= since GROUP BY 1, 2")
    .bind(i64::from(step))
    .bind(i64::from(intervals))
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("reading message counts")
    .await?;
    let mut activity = BTreeMap::new();
    for Bucket { consumer, index, counts } in buckets {
        let series =
            activity.entry(consumer).or_insert_with(|| vec![MessageCounts::default(); intervals.into()]);
        if let Some(interval) = usize::try_from(index).ok().and_then(|index| series.get_mut(index)) {
            *interval = counts;
        }
    }
    Ok(activity)
}

/// A consumer's counts in one interval.
struct Bucket {
    consumer: ConsumerId,
    index: i64,
    counts: MessageCounts,
}

impl FromRow for Bucket {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self {
            consumer: ConsumerId(row.at(0)?),
            index: row.at(1)?,
            counts: MessageCounts {
                applied: row.at(2)?,
                duplicates: row.at(3)?,
                failed: row.at(4)?,
                parked: row.at(5)?,
                filtered: row.at(6)?,
                tombstones: row.at(7)?,
            },
        })
    }
}
