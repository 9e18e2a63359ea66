//! Keeps a later failure from hiding a call that may have taken effect.
//!
//! These lookups scan `leases`, so a worker makes them only when a handler with a lease gives a message up.

use std::collections::BTreeMap;

use sqlx::Pool;

use super::begin::provider_key;
use super::{OpenCalls, with_calls};
use crate::db::{FromRow, Statement, Timed as _, acquire, sql};
use crate::failure::{Failure, Reason, unless_denied};
use crate::transaction::{TransactionStore, begin_reading};
use crate::waiting::NewRow;
use handstamp_core::key::Key;

const STEP: &str = "reading leases";

/// Returns whether a reason tells an operator that the message has failed without effect.
fn implies_no_effect(reason: Reason) -> bool {
    let waits = matches!(reason, Reason::Stored | Reason::Blocked | Reason::Early);
    !waits
        && !matches!(
            reason,
            Reason::Unknown | Reason::TransactionEnded | Reason::Late | Reason::Collision | Reason::Resent
        )
}

const AFTER_CALL: &str = "` after a call that may have taken effect)";

fn with_doubt(reason: Reason, error: &str) -> String {
    format!("{error} (`{}{AFTER_CALL}", reason.as_str())
}

/// Returns an error without that suffix, for a list whose other columns say the same.
pub fn without_doubt(error: &str) -> &str {
    error.strip_suffix(AFTER_CALL).and_then(|rest| rest.rsplit_once(" (`")).map_or(error, |(cause, _)| cause)
}

/// Returns a new row's error text if it must be parked as [`Reason::Unknown`] instead.
pub(crate) async fn doubt_of_new_row<DB: TransactionStore>(
    connection: &mut DB::Connection,
    row: &NewRow<'_>,
) -> Result<Option<String>, Failure> {
    if row.retry_in.is_some() || !implies_no_effect(row.reason) {
        return Ok(None);
    }
    let is_open: bool = sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.leases
                       WHERE consumer = $1 AND event_key = $2 AND (open_calls > 0 OR confirmed))")
    .bind(row.consumer.0)
    .bind(row.key)
    .fetch_one(connection)
    .timed::<DB>(STEP)
    .await?;
    Ok(is_open.then(|| with_doubt(row.reason, row.error)))
}

/// Returns the error text of a waiting row's last failure if it must be parked as [`Reason::Unknown`] instead.
pub async fn doubt_of_row<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: i64,
    reason: Reason,
    error: &str,
) -> Result<Option<String>, Failure> {
    let is_open = implies_no_effect(reason) && !idempotency_keys(pool, &[id]).await?.is_empty();
    Ok(is_open.then(|| with_doubt(reason, error)))
}

/// Returns those of these rows whose call may have taken effect, each with its idempotency key. Returns `None` to a role
/// that may not read `leases`.
pub async fn rows_in_doubt<DB: TransactionStore>(
    pool: &Pool<DB>,
    ids: &[i64],
) -> Result<Option<BTreeMap<i64, String>>, Failure> {
    Ok(unless_denied(idempotency_keys(pool, ids).await)?.map(BTreeMap::from_iter))
}

/// Returns those of these rows that are making a call, and so cannot be closed. A role that may not read `leases` finds none.
pub async fn rows_calling<DB: TransactionStore>(pool: &Pool<DB>, ids: &[i64]) -> Result<Vec<i64>, Failure> {
    let calling = with_calls::<DB>(&mut *acquire(pool).await?, ids, OpenCalls::InProgress).await;
    Ok(unless_denied(calling)?.unwrap_or_default())
}

/// Returns the idempotency keys of these jobs' calls that may have taken effect. Each job is a consumer's name and an id, so
/// this misses a handler with another key. Returns `None` to a role that may not read `leases`.
pub(crate) async fn jobs_in_doubt<DB: TransactionStore>(
    pool: &Pool<DB>,
    jobs: &[(&str, &str)],
) -> Result<Option<Vec<String>>, Failure> {
    let keys: Vec<String> = jobs
        .iter()
        .filter_map(|(consumer, id)| Key::text(id).ok().map(|key| provider_key(&format!("{consumer}:{key}"))))
        .collect();
    if keys.is_empty() {
        return Ok(Some(keys));
    }
    let search = sql("
        SELECT idempotency_key FROM handstamp.leases WHERE idempotency_key {in $1} AND (open_calls > 0 OR confirmed)")
    .bind_list(keys);
    unless_denied(fetch_uncached(pool, search).await)
}

async fn idempotency_keys<DB: TransactionStore>(
    pool: &Pool<DB>,
    ids: &[i64],
) -> Result<Vec<(i64, String)>, Failure> {
    let search = sql("
        SELECT d.id, l.idempotency_key FROM handstamp.dead_letters d
        JOIN handstamp.leases l ON l.consumer = d.consumer AND l.event_key = d.event_key
        WHERE d.id {in $1} AND (l.open_calls > 0 OR l.confirmed)")
    .bind_list(ids);
    fetch_uncached(pool, search).await
}

/// An uncached statement takes two round trips, and only a transaction keeps both on one backend of a pooler.
async fn fetch_uncached<DB: TransactionStore, T: FromRow + Send + Unpin>(
    pool: &Pool<DB>,
    statement: Statement<DB>,
) -> Result<Vec<T>, Failure> {
    let mut transaction = begin_reading(pool).await.map_err(|error| Failure::environment(STEP, error))?;
    let rows = statement.persistent(false).fetch_all(&mut *transaction).timed::<DB>(STEP).await?;
    transaction.commit().timed::<DB>(STEP).await.map(|()| rows)
}
