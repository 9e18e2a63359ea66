//! The status that workers report through the database. It is informational: processing never reads it.

use std::collections::BTreeMap;
use std::ops::Add;

use serde::{Deserialize, Serialize};
use sqlx::{Database, Pool};
use uuid::Uuid;

use super::consumers::{self, ConsumerId};
use super::transaction::{acquire, within};
use super::{Connections, Store};
use crate::failure::Failure;

/// The age in seconds at which a worker's last heartbeat no longer counts as a sign of life.
pub const HEARTBEAT_TIMEOUT: i64 = 30;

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
    /// The partitions assigned to it.
    pub partitions: Vec<AssignedPartition>,
    /// Conditions that block processing, other than halted partitions.
    pub problems: Vec<String>,
    /// Conditions that need attention if they last.
    pub warnings: Vec<String>,
}

/// A partition in a [`WorkerStatus`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedPartition {
    /// The topic.
    pub topic: String,
    /// The partition number.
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
}

impl Add for MessageCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            applied: self.applied + other.applied,
            duplicates: self.duplicates + other.duplicates,
            failed: self.failed + other.failed,
            parked: self.parked + other.parked,
        }
    }
}

/// A consumer and an interval's index, followed by the fields of [`MessageCounts`].
pub type ActivityRow = (i16, i64, i64, i64, i64, i64);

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
}

/// A partition that is not consumed until an operator intervenes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HaltedPartition {
    /// The consumer's name.
    pub consumer: String,
    /// The topic.
    pub topic: String,
    /// The partition number.
    pub partition: i32,
    /// The cause, and how to recover.
    pub reason: String,
}

/// Writes a heartbeat. `totals` count from the worker's start, so a failed or repeated write does not skew the
/// activity.
///
/// # Errors
/// `Environment`.
pub async fn write<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    worker: Uuid,
    totals: MessageCounts,
    status: &WorkerStatus,
) -> Result<(), Failure> {
    let status = serde_json::json!(status).to_string();
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    let written = within(
        DB::STATEMENT_TIMEOUT,
        DB::write_heartbeat(&mut connection, consumer, worker, totals, &status),
    )
    .await;
    // Unlike a drop, this frees the pool slot of a connection that has gone silent.
    connections.give_back(connection);
    written.map_err(|error| Failure::environment("writing a heartbeat", error))
}

/// Adds counts to a consumer's activity, for a process that writes no heartbeats.
///
/// # Errors
/// `Environment`.
pub async fn add_activity<DB: Store>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    counts: MessageCounts,
) -> Result<(), Failure> {
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    let added = within(DB::STATEMENT_TIMEOUT, DB::add_activity(&mut connection, consumer, counts)).await;
    connections.give_back(connection);
    added.map_err(|error| Failure::environment("writing message counts", error))
}

/// Deletes a consumer's expired heartbeats and message counts.
///
/// # Errors
/// `Environment`.
pub async fn prune<DB: Store>(pool: &Pool<DB>, consumer: ConsumerId) -> Result<(), Failure> {
    let connections = Connections::of(pool);
    let mut connection = connections.acquire().await?;
    let statement = DB::prune_heartbeats(&mut connection, consumer, HEARTBEAT_RETENTION, ACTIVITY_RETENTION);
    let pruned = within(DB::STATEMENT_TIMEOUT, statement).await;
    connections.give_back(connection);
    pruned.map_err(|error| Failure::environment("pruning heartbeats", error))
}

/// Returns the recent heartbeats, and each consumer's last one however old it is. The newest come first.
///
/// # Errors
/// `Environment`.
pub async fn latest<DB: Store>(pool: &Pool<DB>) -> Result<Vec<Heartbeat>, Failure> {
    let failed = |error| Failure::environment("reading heartbeats", error);
    let mut connection = acquire(pool).await?;
    let rows = within(DB::STATEMENT_TIMEOUT, DB::heartbeats(&mut connection, HEARTBEAT_TIMEOUT))
        .await
        .map_err(failed)?;
    rows.into_iter()
        .map(|(consumer, age, status)| {
            let status =
                serde_json::from_str(&status).map_err(|error| failed(sqlx::Error::Decode(error.into())))?;
            Ok(Heartbeat { consumer: ConsumerId(consumer), age, status })
        })
        .collect()
}

/// Returns the halted partitions, ordered by consumer, topic and partition.
///
/// A halt is listed while a running worker reports it. A halt after log truncation is recorded in the progress row, so
/// it is also listed while no worker runs.
///
/// # Errors
/// `Environment`.
pub async fn halted_partitions<DB: Store>(pool: &Pool<DB>) -> Result<Vec<HaltedPartition>, Failure> {
    let mut reasons = BTreeMap::new();
    // A killed worker looks alive for a while, so the newest report of a partition wins.
    for heartbeat in latest(pool).await?.into_iter().filter(Heartbeat::is_live) {
        for AssignedPartition { topic, partition, halted } in heartbeat.status.partitions {
            reasons.entry((heartbeat.consumer.0, topic, partition)).or_insert(halted);
        }
    }
    let consumers = consumers::list(pool).await?;
    let mut connection = acquire(pool).await?;
    let truncated = within(DB::STATEMENT_TIMEOUT, DB::truncated_partitions(&mut connection)).await;
    for key in truncated.map_err(|error| Failure::environment("reading halted partitions", error))? {
        reasons.entry(key).or_default().get_or_insert_with(|| {
            "the log was truncated below the processed offset; choose where to resume with `handstamp progress reset`".to_owned()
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
///
/// # Errors
/// `Environment`.
pub async fn activity<DB: Store>(
    pool: &Pool<DB>,
    step: u16,
    intervals: u16,
) -> Result<BTreeMap<ConsumerId, Vec<MessageCounts>>, Failure> {
    let mut connection = acquire(pool).await?;
    let rows =
        within(DB::STATEMENT_TIMEOUT, DB::activity(&mut connection, step.into(), intervals.into())).await;
    let mut activity = BTreeMap::new();
    for (consumer, index, applied, duplicates, failed, parked) in
        rows.map_err(|error| Failure::environment("reading message counts", error))?
    {
        let series = activity
            .entry(ConsumerId(consumer))
            .or_insert_with(|| vec![MessageCounts::default(); intervals.into()]);
        if let Some(counts) = usize::try_from(index).ok().and_then(|index| series.get_mut(index)) {
            *counts = MessageCounts { applied, duplicates, failed, parked };
        }
    }
    Ok(activity)
}

/// The SQL for heartbeats. Ages are in seconds.
pub trait HeartbeatStore: Database {
    /// Atomically replaces a heartbeat and adds the growth of its totals to the current activity bucket.
    fn write_heartbeat(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        worker: Uuid,
        totals: MessageCounts,
        status: &str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Adds to the current activity bucket.
    fn add_activity(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Deletes heartbeats and activity buckets older than the given ages.
    fn prune_heartbeats(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        heartbeat_age: i64,
        activity_age: i64,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns `(consumer, age, status)` for [`latest`].
    fn heartbeats(
        connection: &mut Self::Connection,
        max_age: i64,
    ) -> impl Future<Output = sqlx::Result<Vec<(i16, i64, String)>>> + Send;

    /// Returns `(consumer, topic, partition)` of progress rows that record a log truncation.
    fn truncated_partitions(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<(i16, String, i32)>>> + Send;

    /// Returns the rows for [`activity`].
    fn activity(
        connection: &mut Self::Connection,
        step: i64,
        intervals: i64,
    ) -> impl Future<Output = sqlx::Result<Vec<ActivityRow>>> + Send;
}
