//! Lock timeouts, turns and state checks for batches.
//!
//! PostgreSQL checks for a deadlock once, after a transaction has waited for `deadlock_timeout`, and aborts the
//! transaction that runs the check. A batch therefore waits only briefly and ends well within that time, before an
//! application transaction that waits for it runs the check. Its own lock timeout is below `deadlock_timeout`
//! too, because SQL could catch a deadlock error unnoticed.

use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::{AssertSqlSafe, Executor as _, FromRow as _, PgConnection, Postgres, Row as _};

use super::TransactionState;
use crate::store::schema::{here, query, query_as, query_scalar};
use crate::store::sharing::{Inspection, SharingStore};
use handstamp_flow::{LockLimits, Millis};

/// How long a batch waits for a lock. A batch's target duration is longer, so batches that queue for a row notice it.
const PATIENCE: Millis = Millis(20);

/// Settings that change what later statements read or write. Listing all of `pg_settings` would cost more than a small
/// batch saves, and it omits custom settings anyway.
const WATCHED: [&str; 10] = [
    "role",
    "session_authorization",
    "search_path",
    "TimeZone",
    "DateStyle",
    "IntervalStyle",
    "row_security",
    "session_replication_role",
    "application_name",
    "default_text_search_config",
];

impl SharingStore for Postgres {
    async fn policy_settings(connection: &mut PgConnection) -> sqlx::Result<Vec<String>> {
        query_scalar(POLICY_SETTINGS).fetch_all(connection).await
    }

    async fn take_turn(connection: &mut PgConnection, consumer: &str) -> sqlx::Result<()> {
        query("SELECT pg_advisory_xact_lock($1)").bind(lock_id("turn", consumer)).execute(connection).await?;
        Ok(())
    }

    async fn enter_batch(
        connection: &mut PgConnection,
        state: &mut TransactionState,
    ) -> sqlx::Result<Duration> {
        let (budget, timeout, settings): (i32, i32, _) =
            query_as(ENTER).bind(WATCHED).fetch_one(connection).await?;
        let timeout = Millis(timeout.unsigned_abs().into());
        state.locks = LockLimits {
            timeout: Some(timeout),
            patience: Some(PATIENCE.min(Millis(timeout.0 / 2))),
            deadlock: None,
        };
        state.batch_settings = Some(settings);
        Ok(Duration::from_millis(budget.unsigned_abs().into()))
    }

    async fn inspect_batch(
        connection: &mut PgConnection,
        state: &TransactionState,
        consumer: &str,
        is_last: bool,
    ) -> sqlx::Result<Inspection> {
        let mut script = inspect(lock_id("fallback", consumer));
        if is_last {
            // Deferred triggers wait for locks too, and at COMMIT the batch could no longer be rolled back.
            script.push_str("; SET CONSTRAINTS ALL IMMEDIATE");
            if connection.server_version_num() >= Some(160_000) {
                script.push_str(COUNT_SUBTRANSACTIONS);
            }
        }
        let rows = connection.fetch_all(AssertSqlSafe(script)).await?;
        let (xid, saw_fallback, settings, has_temporary_schema) =
            <(Option<String>, _, Vec<String>, bool)>::from_row(
                rows.first().ok_or(sqlx::Error::RowNotFound)?,
            )?;
        let subtransactions =
            rows.get(1).map(|row| row.try_get::<i32, _>(0)).transpose()?.map(i32::unsigned_abs);
        let before = state.batch_settings.iter().flatten();
        let mut changed =
            before.zip(&settings).position(|(before, now)| before != now).map(|index| WATCHED[index]);
        if has_temporary_schema && query_scalar(USES_TEMPORARY_TABLE).fetch_one(connection).await? {
            changed = Some("a temporary table");
        }
        Ok(Inspection { ended: xid != state.xid, changed, saw_fallback, subtransactions })
    }
}

/// Returns the statement that shows a consumer's batches, in any process, that a fallback transaction is running.
pub(super) fn signal_fallback(consumer: &str) -> String {
    format!("SELECT pg_try_advisory_xact_lock_shared({})", lock_id("fallback", consumer))
}

fn lock_id(purpose: &str, consumer: &str) -> i64 {
    let digest = Sha256::digest(format!("{}.{purpose}.{consumer}", here("handstamp")));
    digest.first_chunk().copied().map_or(0, i64::from_be_bytes)
}

const ENTER: &str = "
WITH limits AS MATERIALIZED (
    SELECT (date_part('epoch', current_setting('lock_timeout')::interval) * 1000)::int4 AS normal,
           ceil(LEAST(date_part('epoch', current_setting('deadlock_timeout')::interval), 1) * 400)::int4 AS budget
)
SELECT budget, short, ARRAY (SELECT current_setting(unnest($1::text[]))), set_config('lock_timeout', short::text, true)
FROM (SELECT *, LEAST(nullif(normal, 0), budget) AS short FROM limits) AS chosen";

/// The probe releases its lock within the same expression, so it is safe behind a transaction pooler. A batch that
/// happens to probe at the same instant holds the lock exclusively, which the second probe tells from a signal.
fn inspect(lock: i64) -> String {
    let settings = WATCHED.map(|name| format!("current_setting('{name}')")).join(", ");
    let lock = format!("'{lock}'::int8");
    format!(
        "SELECT pg_current_xact_id_if_assigned()::text,
                CASE WHEN pg_try_advisory_lock({lock}) THEN NOT pg_advisory_unlock({lock})
                     WHEN pg_try_advisory_lock_shared({lock}) THEN pg_advisory_unlock_shared({lock}) ELSE false END,
                ARRAY[{settings}], pg_my_temp_schema() <> 0"
    )
}

/// The server stops counting when its cache overflows, so the count is then doubled.
const COUNT_SUBTRANSACTIONS: &str = ";
SELECT CASE WHEN subxact_overflowed THEN 2 * subxact_count ELSE subxact_count END
FROM pg_stat_get_backend_idset() AS id, pg_stat_get_backend_subxact(id)
WHERE pg_stat_get_backend_pid(id) = pg_backend_pid()";

/// The locks tell this transaction's temporary tables from those that other users of the pool left in the session.
const USES_TEMPORARY_TABLE: &str = "
SELECT EXISTS (SELECT FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON pg_class.oid = relation
               WHERE pid = pg_backend_pid() AND relnamespace = pg_my_temp_schema())";

/// Searches the policies, and the functions that they call directly.
const POLICY_SETTINGS: &str = r"
SELECT DISTINCT name[1]
FROM (SELECT concat(pg_get_expr(polqual, polrelid), ' ', pg_get_expr(polwithcheck, polrelid)) FROM pg_catalog.pg_policy
      UNION
      SELECT concat(prosrc, ' ', pg_get_function_sqlbody(pg_proc.oid))
      FROM pg_catalog.pg_depend JOIN pg_catalog.pg_proc ON pg_proc.oid = refobjid
      WHERE classid = 'pg_catalog.pg_policy'::regclass AND refclassid = 'pg_catalog.pg_proc'::regclass) AS sources (source),
     regexp_matches(source, $$current_setting\s*\(\s*'(\w+\.[\w.]+)'$$, 'gi') AS name
ORDER BY 1";
