//! Finds and cancels another backend's lock wait.

use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Postgres, Row as _};

use super::TransactionState;
use crate::db::schema::raw_sql;
use crate::transaction::locks::{LockStore, Watched};
use handstamp_flow::{LockLimits, LockProbe, Millis};

/// Whether the backend belongs to another login. The server then shows its transaction id, but not its waits.
pub(super) const IS_HIDDEN: &str = "backend_start IS NULL";

impl LockStore for Postgres {
    fn watched(state: &TransactionState) -> Option<Watched> {
        let transaction = state.xid.as_deref()?.parse().ok()?;
        Some(Watched {
            transaction,
            limits: state.locks,
            commit_patience: state.lock_timeout,
            commit_deadlock: state.commit_deadlock,
            is_batch: state.batch.is_some(),
        })
    }

    async fn lift_lock_timeout(
        connection: &mut PgConnection,
        state: &mut TransactionState,
    ) -> sqlx::Result<()> {
        if state.is_joined {
            return Ok(());
        }
        raw_sql("SET LOCAL lock_timeout = 0").execute(connection).await?;
        state.locks = LockLimits { timeout: None, patience: state.lock_timeout, ..state.locks };
        Ok(())
    }

    async fn probe_locks(connection: &mut PgConnection, transaction: u64) -> sqlx::Result<LockProbe> {
        // Reading `pg_locks` briefly blocks all lock requests, so only a backend that waits is looked up there.
        let wait = "CASE WHEN wait_event_type = 'Lock' THEN (
            SELECT coalesce(date_part('epoch', max(clock_timestamp() - waitstart)) * 1000, 0)::int8
            FROM pg_catalog.pg_locks WHERE pg_locks.pid = backend.pid AND NOT granted) END";
        let rows = connection.fetch_all(of_backend(&format!("{wait}, {IS_HIDDEN}"), transaction)).await?;
        let Some(row) = rows.first() else { return Ok(LockProbe::Ended) };
        if row.try_get(1)? {
            return Ok(LockProbe::Failed);
        }
        let wait: Option<i64> = row.try_get(0)?;
        Ok(wait.map_or(LockProbe::Free, |wait| LockProbe::Waiting(Millis(wait.try_into().unwrap_or(0)))))
    }

    async fn has_deferred_triggers(connection: &mut PgConnection) -> sqlx::Result<bool> {
        let triggers = "SELECT FROM pg_catalog.pg_trigger WHERE tgdeferrable AND NOT tgisinternal LIMIT 1";
        Ok(!connection.fetch_all(triggers).await?.is_empty())
    }

    async fn cancel_lock_wait(connection: &mut PgConnection, transaction: u64) -> sqlx::Result<()> {
        let cancel = "CASE WHEN wait_event_type = 'Lock' THEN pg_cancel_backend(pid) END";
        connection.execute(of_backend(cancel, transaction)).await.map(drop)
    }

    async fn cancel_statement(connection: &mut PgConnection, transaction: u64) -> sqlx::Result<()> {
        let cancel = "CASE WHEN coalesce(state, '') NOT LIKE 'idle%' THEN pg_cancel_backend(pid) END";
        connection.execute(of_backend(cancel, transaction)).await.map(drop)
    }
}

/// Selects `columns` from the activity of the backend that runs a transaction. Only the login role may see and cancel
/// it, and a pool may have set another.
pub(super) fn of_backend(columns: &str, transaction: u64) -> AssertSqlSafe<String> {
    AssertSqlSafe(format!(
        "SET LOCAL ROLE NONE;
         SELECT {columns} FROM pg_catalog.pg_stat_get_activity(NULL) AS backend
         WHERE backend_xid = '{transaction}'::xid8::xid"
    ))
}
