//! Why a transaction on SQLite needs no protection from others: it takes its only lock at BEGIN, and has no roles or settings.

use std::time::Duration;

use sqlx::{Sqlite, SqliteConnection};

use super::is_open;
use crate::transaction::claim::{UnitStore, UnitWait};
use crate::transaction::locks::{LockStore, Watched};
use crate::transaction::role::{Role, RoleStore};
use crate::transaction::sharing::{BatchStart, Inspection, SettingReaders, SharingStore};
use handstamp_flow::LockProbe;
use handstamp_flow::waiting::UnitLocks;

/// How long a batch may keep calling handlers, as on PostgreSQL. Every other writer waits meanwhile.
const BATCH_BUDGET: Duration = Duration::from_millis(400);

impl LockStore for Sqlite {
    fn watched(_: &Self::Mark) -> Option<Watched> {
        None
    }

    async fn lift_lock_timeout(_: &mut SqliteConnection, _: &mut Self::Mark) -> sqlx::Result<()> {
        Ok(())
    }

    async fn probe_locks(_: &mut SqliteConnection, _: u64) -> sqlx::Result<LockProbe> {
        Ok(LockProbe::Free)
    }

    async fn has_deferred_triggers(_: &mut SqliteConnection) -> sqlx::Result<bool> {
        Ok(false)
    }

    async fn cancel_lock_wait(_: &mut SqliteConnection, _: u64) -> sqlx::Result<()> {
        Ok(())
    }

    async fn cancel_statement(_: &mut SqliteConnection, _: u64) -> sqlx::Result<()> {
        Ok(())
    }
}

impl RoleStore for Sqlite {
    async fn save_role(_: &mut SqliteConnection, _: &mut Self::Mark) -> sqlx::Result<()> {
        Ok(())
    }

    async fn use_role(_: &mut SqliteConnection, _: &mut Self::Mark, _: Role) -> sqlx::Result<()> {
        Ok(())
    }
}

impl SharingStore for Sqlite {
    async fn setting_readers(_: &mut SqliteConnection) -> sqlx::Result<SettingReaders> {
        Ok(SettingReaders::default())
    }

    async fn lock_serial_mode(_: &mut SqliteConnection, _: &str) -> sqlx::Result<()> {
        Ok(())
    }

    async fn enter_batch(_: &mut SqliteConnection, _: &mut Self::Mark, _: &str) -> sqlx::Result<BatchStart> {
        Ok(BatchStart { budget: BATCH_BUDGET, saw_fallback: false, guard_inspects: true })
    }

    fn refuse_savepoints(_: &mut Self::Mark) {}

    async fn inspect_batch(
        connection: &mut SqliteConnection,
        mark: &mut Self::Mark,
        is_last: bool,
    ) -> sqlx::Result<Inspection> {
        // The guard follows the last inspection, and makes the same check.
        let ended = !is_last && !is_open(connection, mark).await?;
        Ok(Inspection { ended, ..Inspection::default() })
    }
}

impl UnitStore for Sqlite {
    /// The write lock already excludes every other transaction.
    async fn lock_units(
        _: &mut SqliteConnection,
        _: &str,
        _: UnitLocks,
        _: Duration,
    ) -> sqlx::Result<UnitWait> {
        Ok(UnitWait::None)
    }
}
