//! The migrations, and a database's record of them.

use std::borrow::Cow;
use std::time::Duration;

use sha2::{Digest, Sha256};

use crate::db::{Dialect, FromRow, Row, Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;

/// How long a migration retries a lock that other transactions hold.
pub(crate) const LOCK_DEADLINE: Duration = Duration::from_mins(1);

/// Includes one database's migrations from its folder in `migrations`.
#[cfg(any(feature = "postgres", feature = "sqlite"))]
macro_rules! include_migrations {
    ($folder:literal) => {
        include_migrations!(
            $folder:
            "0001_inbox"
            "0002_ahead"
            "0003_operations"
            "0004_sweeps"
            "0005_days"
            "0006_versions"
            "0007_outbox"
            "0008_leases"
            "0009_results"
            "0010_early"
            "0011_restarts"
            "0012_taken"
            "0013_skipped"
            "0014_decided"
            "0015_first_call"
            "0016_anchor"
            "0017_guard"
            "0018_heartbeats"
            "0019_queues"
            "0020_canonical"
            "0021_canonical_days"
            "0022_sinks"
            "0023_retries"
            "0024_pauses"
            "0025_readers"
            "0026_application"
            "0027_failures"
            "0028_partitions"
            "0029_units"
            "0030_erasure"
            "0031_shared"
            "0032_timers"
            "0033_limits"
            "0034_backlogs"
            "0035_handlers"
            "0036_timed_events"
            "0037_clusters"
            "0038_turns"
            "0039_rate_limits"
            "0040_schedules"
            "0041_lookups"
            "0042_callers"
            "0043_failed_jobs"
            "0044_small_guard"
            "0045_resubmissions"
            "0046_outbox_keys"
            "0047_cheaper_jobs"
            "0048_plain_sql"
            "0049_producers"
            "0050_job_ids"
            "0051_timer_ids"
            "0052_qualified_types"
            "0053_guard_functions"
            "0054_long_topics"
            "0055_predecessors"
            "0056_filtered_totals"
            "0057_filtered_activity"
            "0058_oldest_program"
            "0059_key_history"
            "0060_unused_objects"
            "0061_jobs_foreign_key"
            "0062_known_calls"
            "0063_job_options"
            "0064_timer_jobs"
            "0065_submissions"
            "0066_kept_webhooks"
            "0067_sole_readers"
            "0068_message_keys"
            "0069_message_keys_days"
            "0070_record_types"
            "0071_applied_contents"
            "0072_invoker_views"
            "0073_invoker_jobs"
            "0074_single_messages"
            "0075_unused_routines"
            "0076_shared_groups"
            "0077_call_prefixes"
            "0078_passed_offsets"
            "0079_schedule_rules"
            "0080_server_runs"
            "0081_final_answers"
            "0082_repeated_jobs"
            "0083_builds"
            "0084_slowdowns"
            "0085_leased_rows"
            "0086_chains"
            "0087_tenants"
            "0088_tenant_jobs"
            "0089_releasable_jobs"
        )
    };
    ($folder:literal: $($stem:literal)*) => {
        &[$(Migration::new(
            $stem,
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/migrations/", $folder, "/", $stem, ".sql")),
        )),*]
    };
}
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(super) use include_migrations;

/// A database that can migrate an inbox: `sqlx::Postgres` or `sqlx::Sqlite`.
pub trait MigrationStore: TransactionStore {
    /// All migrations, in order.
    const MIGRATIONS: &'static [Migration];

    /// The statement that opens a migration's transaction in a script.
    const BEGIN: &'static str;

    /// Returns an error message if the configured location of the tables is invalid.
    fn schema_error() -> Option<String>;

    /// Returns what keeps this connection from seeing the applied migrations, or the server from running one.
    fn obstacle(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Option<String>>> + Send;

    /// Returns the statements of a migration's transaction, for the configured schema.
    fn migration_text(migration: &'static Migration) -> Cow<'static, str>;

    /// Applies database settings that must be set before migrating and outside a transaction.
    fn prepare_migrations(connection: &mut Self::Connection)
    -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Acquires the migration lock until the transaction ends. Returns `false` if another process holds it.
    fn try_lock_migrations(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Runs a migration's [text](Self::migration_text).
    fn run_migration(
        connection: &mut Self::Connection,
        migration: &'static Migration,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Describes the current role and the privilege that it lacks to migrate.
    fn missing_privilege(
        connection: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<String>> + Send;

    /// Returns the statements about privileges that end a script, for a worker's role that does not own the tables. The
    /// role may be empty.
    #[must_use]
    fn grants(role: &str) -> String;
}

/// A schema migration.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// The version, starting at 1.
    pub version: i32,
    /// A short descriptive name.
    pub name: &'static str,
    /// The file's text, with the line ends of the checkout.
    file: &'static str,
}

impl Migration {
    /// Describes a migration from its file's stem, such as `0001_inbox`.
    pub(super) const fn new(stem: &'static str, file: &'static str) -> Self {
        let (number, rest) = stem.split_at(4);
        let Ok(version) = i32::from_str_radix(number, 10) else {
            panic!("a file name starts with its version")
        };
        Self { version, name: rest.split_at(1).1, file }
    }

    /// Returns the SQL, with LF line ends. Its final statements record the version in the migrations table.
    pub(super) fn sql(&self) -> String {
        self.file.replace("\r\n", "\n")
    }

    fn checksum(&self) -> [u8; 32] {
        Sha256::digest(self.sql()).into()
    }

    /// Returns whether a recorded checksum is this migration's. Releases up to 0.1.5 hashed a checkout's CRLF line ends.
    pub(super) fn has_checksum(&self, recorded: &[u8]) -> bool {
        recorded == self.checksum()
            || recorded == <[u8; 32]>::from(Sha256::digest(self.sql().replace('\n', "\r\n")))
    }
}

/// A migration that has been applied to a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migrated {
    pub version: i32,
    /// The file's SHA-256, or `None` if it was applied outside `migrate`.
    pub checksum: Option<Vec<u8>>,
}

impl FromRow for Migrated {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        Ok(Self { version: row.get("version")?, checksum: row.get("checksum")? })
    }
}

/// Returns whether the migrations table exists.
pub(super) async fn exists<DB: MigrationStore>(connection: &mut DB::Connection) -> sqlx::Result<bool> {
    sql("
        SELECT EXISTS (SELECT FROM pg_catalog.pg_class c
        JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
        WHERE n.nspname = 'handstamp' AND c.relname = 'migrations')")
    .sqlite(
        "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'handstamp_migrations')",
    )
    .fetch_one(connection)
    .await
}

/// Returns the applied migrations. Empty if the database has never been migrated.
pub(crate) async fn migrated<DB: MigrationStore>(
    connection: &mut DB::Connection,
) -> sqlx::Result<Vec<Migrated>> {
    if !exists::<DB>(connection).await? {
        return Ok(Vec::new());
    }
    sql("SELECT version, checksum FROM handstamp.migrations ORDER BY version").fetch_all(connection).await
}

/// Records the checksum of a migration's file.
pub(crate) async fn record_checksum<DB: MigrationStore>(
    connection: &mut DB::Connection,
    migration: &Migration,
) -> Result<(), Failure> {
    sql("UPDATE handstamp.migrations SET checksum = $2 WHERE version = $1")
        .bind(migration.version)
        .bind(migration.checksum().as_slice())
        .execute(connection)
        .timed::<DB>("migrating")
        .await
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::Migration;

    const LF: Migration = Migration::new("0001_inbox", "SELECT 1;\nSELECT 2;\n");

    #[test]
    fn line_ends_change_neither_the_sql_nor_the_checksum() {
        for file in ["SELECT 1;\r\nSELECT 2;\r\n", "SELECT 1;\r\nSELECT 2;\n"] {
            let converted = Migration { file, ..LF };
            assert_eq!((converted.sql(), converted.checksum()), (LF.file.to_owned(), LF.checksum()));
        }
    }
}
