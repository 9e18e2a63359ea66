//! Unit locks, as advisory locks that end with their transaction.

use std::time::Duration;

use sqlx::{PgConnection, Postgres};

use super::sharing::lock_id;
use crate::db::schema::query_scalar;
use crate::transaction::claim::{UnitStore, UnitWait};
use handstamp_flow::waiting::UnitLocks;

pub(super) fn lock_ids(consumer: &str, locks: UnitLocks) -> Vec<i64> {
    let first = lock_id("unit", consumer);
    locks.numbers().map(|number| first.wrapping_add(number.into())).collect()
}

/// Returns the condition that takes shared locks on the array `ids` without waiting, and holds if no attempt in this
/// transaction has missed one. The setting tells `lock_units` that the snapshot is older than the lock's holder.
pub(super) fn try_lock(ids: &str, is_single: bool) -> String {
    // The subquery hides the array's size, which could make PostgreSQL plan each execution again.
    let locked = if is_single {
        format!("pg_try_advisory_xact_lock_shared({ids}[1])")
    } else {
        format!("true = ALL (SELECT pg_try_advisory_xact_lock_shared(unnest((SELECT {ids}))))")
    };
    format!(
        "CASE WHEN {locked} THEN current_setting('handstamp.unit_was_busy', true) IS DISTINCT FROM 'on'
              ELSE set_config('handstamp.unit_was_busy', 'on', true) IS NULL END"
    )
}

impl UnitStore for Postgres {
    async fn lock_units(
        connection: &mut PgConnection,
        consumer: &str,
        locks: UnitLocks,
        patience: Duration,
    ) -> sqlx::Result<UnitWait> {
        let missed: i32 = query_scalar("SELECT handstamp.lock_units($1, $2, $3)")
            .bind(lock_ids(consumer, locks))
            .bind(locks.is_exclusive)
            .bind(i32::try_from(patience.as_millis()).unwrap_or(i32::MAX))
            .fetch_one(connection)
            .await?;
        Ok(match usize::try_from(missed) {
            Err(_) => UnitWait::Waited,
            Ok(0) => UnitWait::None,
            Ok(position) => UnitWait::TimedOut(locks.numbers().nth(position - 1).unwrap_or(0)),
        })
    }
}
