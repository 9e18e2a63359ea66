//! The interface to a database's migration history.

use std::borrow::Cow;
use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::Database;

/// How long a migration retries a lock that other transactions hold.
pub(crate) const LOCK_DEADLINE: Duration = Duration::from_mins(1);

/// A schema migration.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// The version, starting at 1.
    pub version: i32,
    /// A short descriptive name.
    pub name: &'static str,
    /// The SQL. Its final statements record the version in the migrations table.
    pub sql: &'static str,
}

impl Migration {
    pub(crate) fn checksum(&self) -> [u8; 32] {
        Sha256::digest(self.sql).into()
    }
}

/// A migration that has been applied to a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migrated {
    /// The migration's version.
    pub version: i32,
    /// The file's SHA-256, or `None` if it was applied outside `migrate`.
    pub checksum: Option<Vec<u8>>,
}

/// Database-specific migration statements.
pub trait MigrationStore: Database {
    /// All migrations, in order.
    const MIGRATIONS: &'static [Migration];

    /// The statement that opens a migration's transaction in a script.
    const BEGIN: &'static str;

    /// Returns an error message if the configured location of the tables is invalid.
    fn misplaced() -> Option<String> {
        None
    }

    /// Returns the statements of a migration's transaction, for the configured schema.
    fn text(migration: &'static Migration) -> Cow<'static, str> {
        Cow::Borrowed(migration.sql)
    }

    /// Returns the applied migrations. Empty if the database has never been migrated.
    fn migrated(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Vec<Migrated>>> + Send;

    /// Applies database settings that must be set before migrating and outside a transaction.
    fn prepare(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Acquires the migration lock until the transaction ends. Returns `false` if another process holds it.
    fn try_lock_migrations(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Runs a migration's [`text`](Self::text).
    fn run(
        connection: &mut Self::Connection,
        migration: &'static Migration,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Records the checksum of a migration's file.
    fn record_checksum(
        connection: &mut Self::Connection,
        version: i32,
        checksum: &[u8],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Describes the current role and the privilege that it lacks to migrate.
    fn missing_right(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<String>> + Send;

    /// Returns the `GRANT` statements for a role that does not own the tables.
    fn grants(role: &str) -> String;
}
