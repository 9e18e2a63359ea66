//! Lock timeouts, serial mode and state checks for batches.
//!
//! PostgreSQL checks for a deadlock once, after a transaction has waited for `deadlock_timeout`, and aborts the
//! transaction that runs the check. A batch therefore waits only briefly and ends well within that time, before an
//! application transaction that waits for it runs the check. Its own lock timeout is below `deadlock_timeout`
//! too, because SQL could catch a deadlock error unnoticed.

use std::sync::LazyLock;
use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, FromRow as _, PgConnection, Postgres, Row as _};

use super::TransactionState;
use super::settings::milliseconds;
use crate::db::schema::{assembled, here, query, query_scalar};
use crate::transaction::sharing::{BatchStart, Inspection, SettingReaders, SharingStore};
use handstamp_flow::{LockLimits, Millis};

/// How long a batch waits for a lock. A batch's target duration is longer, so batches that queue for a row notice it.
const PATIENCE: Millis = Millis(20);

/// Settings that change what later statements read or write. Listing all of `pg_settings` would cost more than a small
/// batch saves, and it omits custom settings anyway. The function `guard_many` has the same list.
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

/// Separates the values of [`WATCHED`].
const SEPARATOR: char = '\u{1f}';

/// The SQL for the current values of [`WATCHED`].
static SETTINGS: LazyLock<String> = LazyLock::new(|| {
    let values = WATCHED.map(|name| format!("current_setting('{name}')")).join(", ");
    format!("concat_ws(chr({}), {values})", u32::from(SEPARATOR))
});

/// The result of [`entry_columns`].
#[derive(Debug)]
pub(super) struct BatchBaseline {
    /// The values of [`WATCHED`] before the first handler call.
    pub(super) settings: String,
    budget: i32,
    lock_timeout: String,
    saw_fallback: bool,
}

impl BatchBaseline {
    pub(super) fn read(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            settings: row.try_get("settings")?,
            budget: row.try_get("budget")?,
            lock_timeout: row.try_get("batch_lock_timeout")?,
            saw_fallback: row.try_get("saw_fallback")?,
        })
    }

    /// Names the first setting that differs in `now`.
    pub(super) fn changed(&self, now: &str) -> Option<&'static str> {
        let values = self.settings.split(SEPARATOR).zip(now.split(SEPARATOR));
        let changed = WATCHED.into_iter().zip(values).find(|(_, (before, now))| before != now);
        (self.settings != now).then(|| changed.map_or("a setting", |(name, _)| name))
    }
}

/// Returns the columns that start a batch, given the parameter that holds [`fallback_lock`].
///
/// A probe for the signal takes its lock exclusively, which another probe would mistake for a signal. A second lock
/// therefore admits one probe at a time. The expression releases all its locks, so it is safe behind a transaction pooler.
pub(super) fn entry_columns(lock: &str) -> String {
    let (settings, budget) = (
        &*SETTINGS,
        "ceil(LEAST(date_part('epoch', current_setting('deadlock_timeout')::interval), 1) * 400)::int4",
    );
    let normal = "(date_part('epoch', current_setting('lock_timeout')::interval) * 1000)::int4";
    format!(
        "{settings} AS settings, {budget} AS budget,
         set_config('lock_timeout', LEAST(nullif({normal}, 0), {budget})::text, true) AS batch_lock_timeout,
         CASE WHEN NOT pg_try_advisory_lock(~{lock}) THEN false
              WHEN pg_try_advisory_lock({lock}) THEN NOT (pg_advisory_unlock({lock}) AND pg_advisory_unlock(~{lock}))
              ELSE pg_advisory_unlock(~{lock}) END AS saw_fallback"
    )
}

impl SharingStore for Postgres {
    async fn setting_readers(connection: &mut PgConnection) -> sqlx::Result<SettingReaders> {
        let mut readers = SettingReaders::default();
        for row in query(SETTING_READERS).fetch_all(connection).await? {
            match <(String, Option<String>)>::from_row(&row)? {
                (table, Some(setting)) => readers.policies.push((table, setting)),
                (trigger, None) => readers.deferred_triggers.push(trigger),
            }
        }
        Ok(readers)
    }

    async fn lock_serial_mode(connection: &mut PgConnection, consumer: &str) -> sqlx::Result<()> {
        query("SELECT pg_advisory_xact_lock($1)").bind(lock_id("turn", consumer)).execute(connection).await?;
        Ok(())
    }

    /// Needs no round trip if the claim has already selected the columns.
    async fn enter_batch(
        connection: &mut PgConnection,
        state: &mut TransactionState,
        consumer: &str,
    ) -> sqlx::Result<BatchStart> {
        let entry = if let Some(entry) = state.batch.take() {
            entry
        } else {
            let enter = assembled(format!("SELECT {}", entry_columns("$1::int8")));
            BatchBaseline::read(&enter.bind(fallback_lock(consumer)).fetch_one(connection).await?)?
        };
        let timeout = milliseconds(&entry.lock_timeout);
        let patience = timeout.map(|Millis(timeout)| PATIENCE.min(Millis(timeout / 2)));
        state.locks = LockLimits { timeout, patience, deadlock: None };
        let BatchBaseline { budget, saw_fallback, .. } = *state.batch.insert(entry);
        let budget = Duration::from_millis(budget.unsigned_abs().into());
        Ok(BatchStart { budget, saw_fallback, guard_inspects: state.has_no_deferred_triggers })
    }

    fn refuse_savepoints(state: &mut TransactionState) {
        state.refuses_savepoints = true;
    }

    async fn inspect_batch(
        connection: &mut PgConnection,
        state: &mut TransactionState,
        is_last: bool,
    ) -> sqlx::Result<Inspection> {
        let mut script =
            format!("SELECT pg_current_xact_id_if_assigned()::text, {}, pg_my_temp_schema() <> 0", *SETTINGS);
        if is_last {
            // Deferred triggers wait for locks too, and at COMMIT the batch could no longer be rolled back.
            script.push_str("; SET CONSTRAINTS ALL IMMEDIATE");
            state.commit_deadlock = None;
            if connection.server_version_num() >= Some(160_000) {
                script.push_str(COUNT_SUBTRANSACTIONS);
            }
        }
        let refuses_savepoints = is_last && std::mem::take(&mut state.refuses_savepoints);
        if refuses_savepoints {
            script.insert_str(0, REFUSE_SAVEPOINTS);
        }
        let rows = connection.fetch_all(AssertSqlSafe(script)).await?;
        let rows = rows.get(usize::from(refuses_savepoints)..).unwrap_or_default();
        let (xid, settings, has_temporary_schema) =
            <(Option<String>, &str, bool)>::from_row(rows.first().ok_or(sqlx::Error::RowNotFound)?)?;
        let subtransactions =
            rows.get(1).map(|row| row.try_get::<i32, _>(0)).transpose()?.map(i32::unsigned_abs);
        let mut changed = state.batch.as_ref().and_then(|entry| entry.changed(settings));
        if has_temporary_schema && query_scalar(USES_TEMPORARY_TABLE).fetch_one(connection).await? {
            changed = Some(TEMPORARY_TABLE);
        }
        Ok(Inspection { ended: xid != state.xid, changed, subtransactions })
    }
}

/// Returns the statement that shows a consumer's batches, in any process, that a fallback transaction is running.
pub(super) fn signal_fallback(consumer: &str) -> String {
    format!("SELECT pg_try_advisory_xact_lock_shared({})", fallback_lock(consumer))
}

pub(super) fn fallback_lock(consumer: &str) -> i64 {
    lock_id("fallback", consumer)
}

pub(super) fn lock_id(purpose: &str, consumer: &str) -> i64 {
    let digest = Sha256::digest(format!("{}.{purpose}.{consumer}", here("handstamp")));
    digest.first_chunk().copied().map_or(0, i64::from_be_bytes)
}

/// Fails inside a savepoint. PostgreSQL has no direct way to ask for that without a write.
pub(super) const REFUSE_SAVEPOINTS: &str = "SELECT pg_export_snapshot(); ";

pub(super) const TEMPORARY_TABLE: &str = "a temporary table";

/// The server stops counting when its cache overflows, so the count is then doubled.
const COUNT_SUBTRANSACTIONS: &str = ";
SELECT CASE WHEN subxact_overflowed THEN 2 * subxact_count ELSE subxact_count END
FROM pg_stat_get_backend_idset() AS id, pg_stat_get_backend_subxact(id)
WHERE pg_stat_get_backend_pid(id) = pg_backend_pid()";

/// The locks tell this transaction's temporary tables from those that other users of the pool left in the session.
const USES_TEMPORARY_TABLE: &str = "
SELECT EXISTS (SELECT FROM pg_catalog.pg_locks JOIN pg_catalog.pg_class ON pg_class.oid = relation
               WHERE pid = pg_backend_pid() AND relnamespace = pg_my_temp_schema())";

/// Finds the policies that bind the current role and the deferred triggers that it can fire, with the custom settings
/// that they read. It searches a policy's expressions and the functions that they call directly. An owner or a superuser
/// can fire other applications' triggers too, so for those only its search path counts. A trigger's row has no setting.
const SETTING_READERS: &str = r"
WITH binding AS (
    SELECT policy.* FROM pg_catalog.pg_policy policy JOIN pg_catalog.pg_class ON pg_class.oid = polrelid
    WHERE row_security_active(polrelid) AND has_schema_privilege(relnamespace, 'USAGE')
      AND (has_any_column_privilege(polrelid, 'SELECT, INSERT, UPDATE') OR has_table_privilege(polrelid, 'DELETE'))
      AND EXISTS (SELECT FROM unnest(polroles) AS role WHERE CASE WHEN role = 0 THEN true ELSE pg_has_role(role, 'USAGE') END)
), custom (pattern) AS (
    VALUES ($$current_setting\s*\(\s*'(\w+\.[\w.]+)'$$)
), policies AS (
    SELECT DISTINCT polrelid::regclass::text AS object, name[1] AS setting
    FROM (SELECT polrelid, concat(pg_get_expr(polqual, polrelid), ' ', pg_get_expr(polwithcheck, polrelid)) FROM binding
          UNION
          SELECT polrelid, concat(prosrc, ' ', pg_get_function_sqlbody(pg_proc.oid))
          FROM binding JOIN pg_catalog.pg_depend ON objid = binding.oid JOIN pg_catalog.pg_proc ON pg_proc.oid = refobjid
          WHERE classid = 'pg_catalog.pg_policy'::regclass AND refclassid = 'pg_catalog.pg_proc'::regclass)
         AS sources (polrelid, source), custom, regexp_matches(source, pattern, 'gi') AS name
)
SELECT object, setting FROM policies
UNION ALL
SELECT format('%I on %s', tgname, tgrelid::regclass), NULL
FROM pg_catalog.pg_trigger JOIN pg_catalog.pg_class ON pg_class.oid = tgrelid JOIN pg_catalog.pg_proc ON pg_proc.oid = tgfoid, custom
WHERE tginitdeferred AND NOT tgisinternal AND tgenabled <> 'D' AND has_schema_privilege(relnamespace, 'USAGE')
  AND (has_any_column_privilege(tgrelid, 'INSERT, UPDATE') OR has_table_privilege(tgrelid, 'DELETE'))
  AND (pg_table_is_visible(tgrelid) OR NOT pg_has_role(relowner, 'USAGE'))
  AND (prosrc ~* pattern OR tgrelid::regclass::text IN (SELECT object FROM policies))
ORDER BY 1, 2";
