//! Sends the guard and COMMIT in one round trip.
//!
//! sqlx cannot pipeline prepared statements, so this is one simple query. Its text holds no payload. It has no utility
//! statement with varying literals, because before PostgreSQL 17 each would get its own entry in `pg_stat_statements`.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use sqlx::postgres::PgDatabaseError;
use sqlx::{AssertSqlSafe, Either, Executor as _, PgConnection};

use super::TransactionState;
use super::chain::NextTransaction;
use super::literal::{self, NULL, text};
use super::role::USE_HANDLER_ROLE;
use super::settings::begin_for_rollback;
use super::sharing::{REFUSE_SAVEPOINTS, TEMPORARY_TABLE};
use crate::db::schema::{here, query_as};
use crate::failure::sqlstate;
use crate::transaction::Tracking;
use crate::transaction::guard::{Closing, Guard, GuardFailure, Guarded, GuardedPartition};
use crate::transaction::tracking::{encode_anchor, multirange};
use handstamp_core::failpoint::{self, Point};
use handstamp_core::partition::TrackedPartition;
use handstamp_flow::{ClaimedRow, Millis, NextOffset, OutOfOrderOffsets};

/// The errors that the guard raises.
const TRANSACTION_ENDED: &str = "HS001";
const ROW_CHANGED: &str = "HS002";
const LEFT_STATE: &str = "HS003";
const CLOSED: &str = "HS004";

/// The next transaction's `now()` is when the query arrived. After a slower commit, that transaction begins again.
const MAX_AGE: Duration = Duration::from_millis(100);

/// Advances the progress and commits, unless a condition of the guard does not hold.
pub(super) async fn commit(
    connection: &mut PgConnection,
    state: &mut TransactionState,
    guard: &Guard<'_>,
) -> sqlx::Result<Guarded> {
    let mut calls = calls(state, guard);
    calls.extend(state.refuses_savepoints.then(|| REFUSE_SAVEPOINTS.to_owned()));
    let (guards, mut script) = (calls.len(), calls.concat());
    let commits_at = guards + usize::from(state.role_is_switched) + 1;
    // Deferred triggers run at COMMIT, and belong to the handler.
    if std::mem::take(&mut state.role_is_switched) {
        let _ = write!(script, "{}; ", here(USE_HANDLER_ROLE));
    }
    script.push_str("COMMIT");
    if let (Some(request), Some(claim), Some(begin), Some(settings)) =
        (guard.next, state.single_claim.take(), state.combined_begin.take(), state.chained_settings)
    {
        let next = NextTransaction::new(claim, begin, settings, request);
        script.extend([" AND CHAIN; ", &next.call]);
        state.next = Some(Box::new(next));
    }
    let (mut completed, mut last_row) = (0, None);
    let run = async {
        let mut results = connection.fetch_many(AssertSqlSafe(script));
        while let Some(result) = results.try_next().await? {
            match result {
                Either::Left(_) => completed += 1,
                Either::Right(row) => last_row = Some(row),
            }
        }
        Ok(())
    };
    failpoint::reached(Point::BeforeCommit);
    let sent = Instant::now();
    let result = failpoint::sent(Point::CommitSent, run).await;
    // An error skips the rest of the query, so the next transaction has begun only if COMMIT has succeeded.
    let has_committed = completed >= commits_at;
    state.next = state.next.take().filter(|_| has_committed);
    if let Some(next) = &mut state.next {
        next.row = last_row.filter(|_| result.is_ok() && sent.elapsed() < MAX_AGE);
        return Ok(Guarded::Committed(Ok(())));
    }
    let error: sqlx::Error = match result {
        // The server sends the guard's result before any error of COMMIT. A pooler that lost the server (class 08) may
        // not.
        Err(error) if completed < guards && sqlstate(&error).is_some_and(|code| !code.starts_with("08")) => {
            error
        }
        committed => return Ok(Guarded::Committed(committed)),
    };
    match sqlstate(&error).as_deref() {
        Some(TRANSACTION_ENDED) => {}
        Some(ROW_CHANGED) => state.row_changed = true,
        Some(CLOSED) => state.failure = Some(GuardFailure::Closed),
        Some(LEFT_STATE) => {
            let now = error
                .as_database_error()
                .and_then(|error| error.try_downcast_ref())
                .and_then(PgDatabaseError::detail);
            let changed = state.batch.as_ref().zip(now).and_then(|(entry, now)| entry.changed(now));
            state.failure = Some(GuardFailure::LeftState(changed.unwrap_or(TEMPORARY_TABLE)));
        }
        _ => return Err(error),
    }
    // The error aborted the transaction. The caller needs one to diagnose in and to roll back.
    begin_for_rollback(connection, "ROLLBACK; BEGIN").await?;
    Ok(Guarded::Broken)
}

/// Returns why the guard refused the progress rows.
pub(super) async fn diagnose(connection: &mut PgConnection, guard: &Guard<'_>) -> sqlx::Result<GuardFailure> {
    for GuardedPartition { tracking, .. } in guard.partitions {
        let TrackedPartition { topic, partition, cluster, topic_id, incarnation } = &*tracking.partition;
        let row: Option<(i64, i64, bool)> = query_as(
            "SELECT next, passed, NOT ahead + int8multirange(int8range(NULL, next)) @> $7::text::int8multirange
             FROM handstamp.progress
             WHERE consumer = $1 AND topic = $2 AND partition = $3 AND cluster = $4 AND topic_id = $5
               AND incarnation = $6",
        )
        .bind(guard.consumer.0)
        .bind(&**topic)
        .bind(partition)
        .bind(&**cluster)
        .bind(topic_id)
        .bind(incarnation)
        .bind(multirange(&tracking.ahead.relied))
        .fetch_optional(&mut *connection)
        .await?;
        let row = row.map(|(next, passed, lost_ahead)| ClaimedRow {
            next: NextOffset(next),
            passed: NextOffset(passed),
            lost_ahead,
        });
        if let Some(failure) = GuardFailure::of_row(tracking, row) {
            return Ok(failure);
        }
    }
    Ok(GuardFailure::Overtaken)
}

/// Returns the calls of the guard. There are several only if the partitions were opened under different topic ids.
fn calls(state: &TransactionState, guard: &Guard<'_>) -> Vec<String> {
    let settings = state.batch.as_ref().filter(|_| guard.checks_state);
    let settings = settings.map_or_else(|| NULL.to_owned(), |entry| text(&entry.settings));
    let xid = state.xid.as_deref().unwrap_or("0");
    if let Some(Closing { ids, outcomes, kept, lease, stopped }) = guard.closing {
        let (ids, kept, outcomes) =
            (literal::numbers(ids), literal::numbers(kept), text(&format!("{{{}}}", outcomes.join(","))));
        let (function, lease, stopped) = (here("handstamp.guard_rows"), lease.as_secs_f64(), text(stopped));
        return vec![format!(
            "SELECT {function}('{xid}', {ids}, {outcomes}, {kept}, '{lease}', {stopped}); "
        )];
    }
    if guard.partitions.is_empty() {
        return vec![format!("SELECT {}('{xid}'); ", here("handstamp.guard_none"))];
    }
    let (function, consumer) = (here("handstamp.guard_many"), guard.consumer.0);
    let groups = guard.partitions.chunk_by(|one, other| {
        let (one, other) = (&one.tracking.partition, &other.tracking.partition);
        (&one.cluster, one.topic_id) == (&other.cluster, other.topic_id)
    });
    let calls = groups.enumerate().map(|(index, partitions)| {
        // Sub-lanes of one partition queue for the progress row, so the guard needs the normal timeout.
        let has_another = index > 0 || state.batch.is_some() || state.locks.timeout != state.lock_timeout;
        let lock_timeout = state.lock_timeout.filter(|_| has_another);
        let lock_timeout =
            lock_timeout.map_or_else(|| NULL.to_owned(), |Millis(timeout)| format!("'{timeout}'"));
        let TrackedPartition { topic, cluster, topic_id, .. } = &*partitions[0].tracking.partition;
        let (topic, cluster) = (text(topic), text(cluster));
        let is_ordered = partitions.iter().all(|it| it.tracking.ahead == OutOfOrderOffsets::default());
        let source = format!("'{consumer}', {topic}, {cluster}, '{topic_id}'");
        if let ([partition], true, NULL, NULL) = (partitions, is_ordered, &*settings, &*lock_timeout) {
            return call_for_one(xid, &source, partition);
        }
        let mut call = format!("SELECT {function}('{xid}', {settings}, {lock_timeout}, {source}");
        for element in ARRAYS {
            let _ = write!(call, ", E'{{{}}}'", partitions.iter().map(element).collect::<Vec<_>>().join(","));
        }
        let _ = write!(call, ", {is_ordered}); ");
        call
    });
    calls.collect()
}

/// Returns the cheaper call for one partition in order, if the guard has no settings to check or restore.
fn call_for_one(
    xid: &str,
    source: &str,
    GuardedPartition { tracking, ceiling, applied }: &GuardedPartition,
) -> String {
    let Tracking { partition, watermark, acknowledged, anchor, .. } = tracking;
    let TrackedPartition { partition, incarnation, .. } = &**partition;
    let anchor = literal::bytes(anchor.map(encode_anchor).as_deref());
    format!(
        "SELECT {}('{xid}', {source}, '{partition}', '{incarnation}', '{watermark}', '{acknowledged}', '{ceiling}', {anchor}, '{}'); ",
        here("handstamp.guard_one"),
        multirange(applied)
    )
}

/// The function's array arguments, as the element that each has for a partition.
const ARRAYS: [fn(&GuardedPartition) -> String; 7] = [
    |it| it.tracking.partition.partition.to_string(),
    |it| it.tracking.partition.incarnation.to_string(),
    |it| it.tracking.watermark.to_string(),
    |it| it.tracking.acknowledged.to_string(),
    |it| it.ceiling.to_string(),
    anchor,
    ranges,
];

fn anchor(GuardedPartition { tracking, .. }: &GuardedPartition) -> String {
    tracking.anchor.map_or_else(|| NULL.to_owned(), |anchor| literal::element(&encode_anchor(anchor)))
}

/// An array of multiranges, as one element of a text array.
fn ranges(GuardedPartition { tracking, applied, .. }: &GuardedPartition) -> String {
    let [added, relied, applied] = [&tracking.ahead.added, &tracking.ahead.relied, applied].map(multirange);
    format!(r#""{{\\"{added}\\",\\"{relied}\\",\\"{applied}\\"}}""#)
}
