//! Transactions on SQLite, for tests and small tools: one writer at a time, no server, no transaction ids.
//!
//! A failed statement does not abort an SQLite transaction, so a handler that swallows a database error is detected
//! only on PostgreSQL.

pub(crate) mod footprint;
mod isolation;

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use sqlx::{AssertSqlSafe, Executor as _, Pool, SqlSafeStr, Sqlite, SqliteConnection};
use uuid::Uuid;

use super::claim::{Activity, Begin, Claim, ClaimItem, ClaimRequest, ClaimStore, Ending};
use super::guard::{Guard, GuardFailure, Guarded, GuardedPartition};
use super::{Tracking, nesting, tracking};
use crate::db::{ConsumerId, Dialect as _, expand, sql};
use crate::keys;
use crate::transaction::claim::IS_FINAL;
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::{ClaimStatus, ClaimedRow, Fingerprint, NextOffset, Offsets, Place};

/// A uniquely named savepoint that identifies a transaction. Any commit or rollback of the transaction removes it.
#[derive(Debug)]
pub struct Savepoint(String);

impl Default for Savepoint {
    fn default() -> Self {
        Self(format!("handstamp_{}", Uuid::now_v7().simple()))
    }
}

impl ClaimStore for Sqlite {
    type Mark = Savepoint;
    type SessionCache = ();

    const WRITERS: usize = 1;

    const BEGIN_TIMEOUT: Duration = Self::STATEMENT_TIMEOUT;

    fn inbox_table() -> Cow<'static, str> {
        "handstamp_inbox".into()
    }

    /// Uses BEGIN IMMEDIATE. A deferred transaction fails on its first write if another has written since it started
    /// reading, regardless of the busy timeout.
    async fn begin(
        connection: &mut SqliteConnection,
        (): &mut (),
        mark: &mut Savepoint,
        _: Begin,
    ) -> sqlx::Result<()> {
        let begin = AssertSqlSafe(format!("BEGIN IMMEDIATE; SAVEPOINT {}", mark.0)).into_sql_str();
        nesting::begin::<Self>(connection, Some(begin)).await
    }

    async fn join(connection: &mut SqliteConnection, mark: &mut Savepoint, _: Begin) -> sqlx::Result<()> {
        // Take the write lock before reading, or a concurrent write would fail the transaction.
        sqlx::query("DELETE FROM handstamp_consumers WHERE FALSE").execute(&mut *connection).await?;
        let savepoints = AssertSqlSafe(format!("SAVEPOINT handstamp; SAVEPOINT {}", mark.0));
        connection.execute(savepoints).await.map(drop)
    }

    async fn clear_statements(connection: &mut SqliteConnection) -> sqlx::Result<()> {
        sqlx::Connection::clear_cached_statements(connection).await
    }

    async fn claim(
        connection: &mut SqliteConnection,
        _: &mut Savepoint,
        request: &ClaimRequest<'_>,
    ) -> sqlx::Result<Claim> {
        let consumer =
            sqlx::query_scalar("SELECT id FROM handstamp_consumers WHERE name = ? AND key_definition = ?");
        let consumer =
            consumer.bind(request.consumer).bind(request.definition).fetch_optional(&mut *connection).await?;
        let mut claim = Claim {
            consumer: consumer.map(ConsumerId),
            found: Vec::new(),
            ages: Vec::new(),
            answered: Vec::new(),
            rows: Vec::new(),
            uses_snapshot: false,
            has_entered_units: true,
            has_checked_job: false,
            server_started_ms: None,
        };
        let Some(id) = claim.consumer else { return Ok(claim) };
        let mut stored = Vec::new();
        for tracking in request.partitions {
            stored.push(progress_row(connection, id, &tracking.partition).await?);
        }
        let (mut found, mut new) = (Vec::new(), HashSet::new());
        for asked in request.messages {
            let ClaimItem { key, place, .. } = asked;
            let (mut is_ahead, mut parked) = (false, false);
            if let Some(Place { part, offset, .. }) = *place
                && let Some((row, ahead)) = &stored[part]
            {
                is_ahead = ahead.contains(offset);
                parked = (offset.next() <= row.passed || is_ahead)
                    && is_parked(connection, id, &request.partitions[part].partition, offset.0).await?;
            }
            if let Some(key) = key.filter(|_| !parked) {
                // If this message is not applied, store the fingerprint of a later one with the same key that is.
                let others = request.messages.iter().filter(|other| other.key == Some(key));
                let remembered =
                    asked.remembered().or_else(|| others.clone().find_map(ClaimItem::remembered));
                if stamp(connection, id, key, remembered).await? {
                    new.insert(key);
                }
            }
            if let Some(key) = asked.event_key
                && has_final_answer(connection, id, key).await?
            {
                claim.answered.push(key.to_vec());
            }
            let mut blocked = false;
            for order_key in asked.order_keys() {
                blocked |= keys::is_blocked::<Self>(connection, id, order_key).await?;
            }
            found.push(ClaimStatus {
                inserted: false,
                parked,
                ahead: is_ahead,
                expired: false,
                blocked,
                fingerprint: None,
                version: None,
                other_version: None,
                answer: None,
            });
        }
        for (found, asked) in found.iter_mut().zip(request.messages) {
            found.inserted = asked.key.is_some_and(|key| new.contains(key));
        }
        claim.ages = Self::recall(connection, id, request, &mut found).await?;
        Ok(Claim { found, rows: stored.into_iter().map(|stored| Some(stored?.0)).collect(), ..claim })
    }

    async fn recall(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        request: &ClaimRequest<'_>,
        found: &mut [ClaimStatus],
    ) -> sqlx::Result<Vec<Option<Duration>>> {
        let mut ages = Vec::new();
        for (found, asked) in found.iter_mut().zip(request.messages) {
            let known = match asked.known_key(*found) {
                Some(key) => recall(connection, consumer, key).await?,
                None => None,
            };
            found.fingerprint = known
                .and_then(|(raw, canonical, message_key, _)| {
                    Some(Fingerprint::stored(raw?, canonical, message_key))
                })
                .filter(|_| asked.fingerprint.is_some());
            ages.push(known.map(|(.., age)| Duration::from_secs(u64::try_from(age).unwrap_or_default())));
        }
        Ok(ages)
    }

    async fn ending(
        connection: &mut SqliteConnection,
        mark: &Savepoint,
        consumer: ConsumerId,
        key: &[u8],
    ) -> sqlx::Result<Ending> {
        if is_open(connection, mark).await? {
            return Ok(Ending::StillOpen);
        }
        let has_key = sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM handstamp_inbox WHERE consumer = ? AND key = ?)",
        );
        let has_key = has_key.bind(consumer.0).bind(key).fetch_one(connection).await?;
        Ok(if has_key { Ending::ByHandler } else { Ending::Aborted })
    }

    async fn unclaim(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        _: bool,
        keys: &[&[u8]],
    ) -> sqlx::Result<()> {
        for key in keys {
            sqlx::query("DELETE FROM handstamp_inbox WHERE consumer = ? AND key = ?")
                .bind(consumer.0)
                .bind(*key)
                .execute(&mut *connection)
                .await?;
        }
        Ok(())
    }

    /// `?1` is the watermark, `?8` the acknowledged watermark, `?9` the ceiling and `?10` the anchor.
    async fn guard(
        connection: &mut SqliteConnection,
        mark: &mut Savepoint,
        guard: &Guard<'_>,
    ) -> sqlx::Result<Guarded> {
        // Check this first, so that nothing is written outside the claim's transaction.
        if !is_open(connection, mark).await? {
            return Ok(Guarded::Broken);
        }
        for GuardedPartition { tracking, ceiling, .. } in guard.partitions {
            let Tracking { partition, watermark, acknowledged, anchor, .. } = tracking;
            let updated = sqlx::query(
                "UPDATE handstamp_progress
                 SET next = MAX(next, ?1), passed = MAX(passed, ?1), updated_at = unixepoch(),
                     anchor = coalesce(MAX(anchor, ?10), anchor, ?10)
                 WHERE consumer = ?2 AND topic = ?3 AND partition = ?4 AND cluster = ?5 AND topic_id = ?6
                   AND incarnation = ?7 AND next >= ?8 AND passed <= ?9",
            )
            .bind(watermark)
            .bind(guard.consumer.0)
            .bind(&*partition.topic)
            .bind(partition.partition)
            .bind(&*partition.cluster)
            .bind(partition.topic_id)
            .bind(partition.incarnation)
            .bind(acknowledged)
            .bind(ceiling)
            .bind(anchor.map(tracking::encode_anchor))
            .execute(&mut *connection)
            .await?;
            if updated.rows_affected() == 0 {
                return Ok(Guarded::Broken);
            }
        }
        Ok(Guarded::Passed)
    }

    async fn diagnose(
        connection: &mut SqliteConnection,
        mark: &Savepoint,
        guard: &Guard<'_>,
    ) -> sqlx::Result<GuardFailure> {
        if guard.partitions.is_empty() || !is_open(connection, mark).await? {
            return Ok(GuardFailure::Ended { committed: None });
        }
        for GuardedPartition { tracking, .. } in guard.partitions {
            let stored = progress_row(connection, guard.consumer, &tracking.partition).await?;
            if let Some(failure) = GuardFailure::of_row(tracking, stored.map(|(row, _)| row)) {
                return Ok(failure);
            }
        }
        Ok(GuardFailure::Overtaken)
    }

    /// An embedded database cannot be unreachable.
    async fn backend_activity(_: &Pool<Self>, _: &Self::Mark) -> sqlx::Result<Activity> {
        Ok(Activity::Executing)
    }

    async fn release(_: &mut SqliteConnection, _: bool) -> sqlx::Result<()> {
        Ok(())
    }
}

/// Returns a partition's progress row and its out-of-order offsets. Only a reset leaves any, because messages are
/// processed in partition order.
async fn progress_row(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
) -> sqlx::Result<Option<(ClaimedRow, Offsets)>> {
    let row: Option<(i64, i64, Option<String>)> = sqlx::query_as(
        "SELECT next, passed, ahead FROM handstamp_progress
         WHERE consumer = ? AND topic = ? AND partition = ? AND cluster = ? AND topic_id = ? AND incarnation = ?",
    )
    .bind(consumer.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .bind(partition.incarnation)
    .fetch_optional(connection)
    .await?;
    let Some((next, passed, ahead)) = row else { return Ok(None) };
    let row = ClaimedRow { next: NextOffset(next), passed: NextOffset(passed), lost_ahead: false };
    Ok(Some((row, tracking::offsets(ahead.as_deref().unwrap_or_default())?)))
}

/// Releases and recreates the savepoint. Returns `false` if it is missing, which means that its transaction has ended.
async fn is_open(connection: &mut SqliteConnection, mark: &Savepoint) -> sqlx::Result<bool> {
    let renew = AssertSqlSafe(format!("RELEASE {0}; SAVEPOINT {0}", mark.0));
    match sqlx::raw_sql(renew).execute(connection).await {
        Ok(_) => Ok(true),
        // For this statement, `SQLITE_ERROR` can only mean "no such savepoint".
        Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some("1") => Ok(false),
        Err(error) => Err(error),
    }
}

async fn is_parked(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    partition: &TrackedPartition,
    offset: i64,
) -> sqlx::Result<bool> {
    sqlx::query_scalar(
        r#"SELECT EXISTS (SELECT 1 FROM handstamp_dead_letters
                          WHERE consumer = ? AND topic = ? AND partition = ? AND cluster = ? AND topic_id = ?
                            AND "offset" = ?)"#,
    )
    .bind(consumer.0)
    .bind(&*partition.topic)
    .bind(partition.partition)
    .bind(&*partition.cluster)
    .bind(partition.topic_id)
    .bind(offset)
    .fetch_one(connection)
    .await
}

/// Returns a stored key's fingerprint and its age in seconds.
async fn recall(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    key: &[u8],
) -> sqlx::Result<Option<(Option<i64>, Option<i64>, Option<i32>, i64)>> {
    sqlx::query_as(
        "SELECT fingerprint, canonical, message_key, unixepoch() - 1577836800 - at
         FROM handstamp_inbox WHERE consumer = ? AND key = ?",
    )
    .bind(consumer.0)
    .bind(key)
    .fetch_optional(connection)
    .await
}

async fn stamp(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    key: &[u8],
    fingerprint: Option<Fingerprint>,
) -> sqlx::Result<bool> {
    let inserted = sqlx::query(
        "INSERT INTO handstamp_inbox (at, consumer, key, fingerprint, canonical, message_key)
         VALUES (unixepoch() - 1577836800, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
    )
    .bind(consumer.0)
    .bind(key)
    .bind(fingerprint.map(Fingerprint::primary))
    .bind(fingerprint.and_then(Fingerprint::distinct_canonical))
    .bind(fingerprint.and_then(|fingerprint| fingerprint.message_key))
    .execute(connection)
    .await?;
    Ok(inserted.rows_affected() == 1)
}

async fn has_final_answer(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    key: &[u8],
) -> sqlx::Result<bool> {
    let select: crate::db::Statement<Sqlite> = sql(expand!(
        "SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters WHERE consumer = $1 AND event_key = $2 AND {is_final})",
        &[("is_final", IS_FINAL)]
    ));
    select.bind(consumer.0).bind(key).fetch_one(connection).await
}
