//! Sends the guard and COMMIT in one round trip.
//!
//! sqlx cannot pipeline prepared statements, so this is one simple query. Its text holds only numbers and hex digits,
//! and no key or payload.

use std::fmt::Write as _;

use futures_util::TryStreamExt as _;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};

use super::TransactionState;
use super::role::USE_HANDLER_ROLE;
use crate::failure::sqlstate;
use crate::store::claim::{Guard, Guarded};
use crate::store::progress::{TrackedPartition, Tracking, encode_anchor, multirange};
use crate::store::schema::{here, raw_sql};
use handstamp_core::failpoint::{self, Point};
use handstamp_flow::Millis;

/// The errors that the guard function raises.
const TRANSACTION_ENDED: &str = "HS001";
const ROW_CHANGED: &str = "HS002";

/// Advances the progress and commits, unless a condition of the guard does not hold.
pub(super) async fn commit(
    connection: &mut PgConnection,
    state: &mut TransactionState,
    guard: &Guard<'_>,
    tracking: &Tracking,
) -> sqlx::Result<Guarded> {
    let call = call(&format!("'{}'", state.xid.as_deref().unwrap_or("0")), guard, tracking);
    let mut script = match state.lock_timeout.filter(|_| state.locks.timeout != state.lock_timeout) {
        // Sub-lanes of one partition queue for the progress row, so the guard needs the normal timeout.
        Some(Millis(timeout)) => format!("SET LOCAL lock_timeout = {timeout}; {call}"),
        None => call,
    };
    // Deferred triggers run at COMMIT, and belong to the handler.
    if std::mem::take(&mut state.role_is_switched) {
        let _ = write!(script, "; {}", here(USE_HANDLER_ROLE));
    }
    // A deferred trigger could catch a lock timeout, and nothing rolls back a COMMIT. The worker cancels a long wait.
    script.push_str("; SET LOCAL lock_timeout = 0; COMMIT");
    let mut held = false;
    let run = async {
        let mut rows = connection.fetch(AssertSqlSafe(script));
        while rows.try_next().await?.is_some() {
            held = true;
        }
        Ok(())
    };
    failpoint::reached(Point::BeforeCommit);
    let error: sqlx::Error = match failpoint::sent(Point::CommitSent, run).await {
        // The server sends the guard's row before any error of COMMIT. A pooler that lost the server (class 08) may
        // not.
        Err(error) if !held && sqlstate(&error).is_some_and(|code| !code.starts_with("08")) => error,
        committed => return Ok(Guarded::Committed(committed)),
    };
    match sqlstate(&error).as_deref() {
        Some(TRANSACTION_ENDED) => {}
        Some(ROW_CHANGED) => state.row_changed = true,
        _ => return Err(error),
    }
    // The error aborted the transaction. The caller needs one to diagnose in and to roll back.
    raw_sql("ROLLBACK; BEGIN").execute(connection).await?;
    Ok(Guarded::Broken)
}

fn call(xid: &str, guard: &Guard<'_>, tracking: &Tracking) -> String {
    let Tracking { partition, watermark, acknowledged, ahead, anchor } = tracking;
    let TrackedPartition { topic, partition, cluster, topic_id, incarnation } = &**partition;
    let (topic, cluster) = (bytea(topic.as_bytes()), bytea(cluster.as_bytes()));
    let anchor = anchor.map_or_else(|| "NULL".to_owned(), |anchor| bytea(&encode_anchor(anchor)));
    let (added, relied) = (multirange(&ahead.added), multirange(&ahead.relied));
    let mut applied = String::new();
    for run in guard.applied.chunk_by(|offset, next| offset + 1 == *next) {
        let _ = write!(applied, "[{},{}],", run[0], run[run.len() - 1]);
    }
    applied.pop();
    let (function, consumer, ceiling) = (here("handstamp.guard"), guard.consumer.0, guard.ceiling);
    format!(
        "SELECT {function}({xid}, {consumer}, {topic}, {partition}, {cluster}, '{topic_id}', {incarnation}, \
         '{watermark}', '{acknowledged}', '{ceiling}', {anchor}, '{added}', '{relied}', '{{{applied}}}')"
    )
}

/// Formats a `bytea` literal as an escape string, which does not depend on `standard_conforming_strings`.
fn bytea(bytes: &[u8]) -> String {
    format!(r"E'\\x{}'", hex::encode(bytes))
}
