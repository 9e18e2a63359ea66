//! Combines what each feature needs from a database.
//!
//! The traits have no default methods, because one that does nothing would leave a new database without its locks.

use super::effects::EffectsStore;
use crate::consumers::progress::ProgressStore;
use crate::migrate::MigrationStore;
use crate::outbox::OutboxStore;
use crate::retention::sweep::SweepStore;
use crate::server::ServerStore;
use crate::server::server_info::InfoStore;
use crate::status::StatusStore;
use crate::waiting::versions::VersionStore;

/// A database that can hold an inbox: `sqlx::Postgres` or `sqlx::Sqlite`.
///
/// Its supertraits contain all database-specific behavior.
pub trait Store:
    MigrationStore
    + ServerStore
    + InfoStore
    + OutboxStore
    + VersionStore
    + ProgressStore
    + SweepStore
    + StatusStore
    + EffectsStore
{
}

impl<
    DB: MigrationStore
        + ServerStore
        + InfoStore
        + OutboxStore
        + VersionStore
        + ProgressStore
        + SweepStore
        + StatusStore
        + EffectsStore,
> Store for DB
{
}
