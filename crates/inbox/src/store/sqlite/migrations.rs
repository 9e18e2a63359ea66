use std::time::{Duration, Instant};

use sqlx::{Sqlite, SqliteConnection};

use crate::store::migrations::{Migrated, Migration, MigrationStore};

const MODE_TIMEOUT: Duration = Duration::from_secs(10);

impl MigrationStore for Sqlite {
    const MIGRATIONS: &'static [Migration] = &[
        Migration {
            version: 1,
            name: "inbox",
            sql: include_str!("../../../migrations/sqlite/0001_inbox.sql"),
        },
        Migration {
            version: 2,
            name: "ahead",
            sql: include_str!("../../../migrations/sqlite/0002_ahead.sql"),
        },
        Migration {
            version: 3,
            name: "operations",
            sql: include_str!("../../../migrations/sqlite/0003_operations.sql"),
        },
        Migration {
            version: 4,
            name: "sweeps",
            sql: include_str!("../../../migrations/sqlite/0004_sweeps.sql"),
        },
        Migration { version: 5, name: "days", sql: include_str!("../../../migrations/sqlite/0005_days.sql") },
        Migration {
            version: 6,
            name: "versions",
            sql: include_str!("../../../migrations/sqlite/0006_versions.sql"),
        },
        Migration {
            version: 7,
            name: "outbox",
            sql: include_str!("../../../migrations/sqlite/0007_outbox.sql"),
        },
        Migration {
            version: 8,
            name: "leases",
            sql: include_str!("../../../migrations/sqlite/0008_leases.sql"),
        },
        Migration {
            version: 9,
            name: "results",
            sql: include_str!("../../../migrations/sqlite/0009_results.sql"),
        },
        Migration {
            version: 10,
            name: "early",
            sql: include_str!("../../../migrations/sqlite/0010_early.sql"),
        },
        Migration {
            version: 11,
            name: "restarts",
            sql: include_str!("../../../migrations/sqlite/0011_restarts.sql"),
        },
        Migration {
            version: 12,
            name: "taken",
            sql: include_str!("../../../migrations/sqlite/0012_taken.sql"),
        },
        Migration {
            version: 13,
            name: "skipped",
            sql: include_str!("../../../migrations/sqlite/0013_skipped.sql"),
        },
        Migration {
            version: 14,
            name: "decided",
            sql: include_str!("../../../migrations/sqlite/0014_decided.sql"),
        },
        Migration {
            version: 15,
            name: "first_call",
            sql: include_str!("../../../migrations/sqlite/0015_first_call.sql"),
        },
        Migration {
            version: 16,
            name: "anchor",
            sql: include_str!("../../../migrations/sqlite/0016_anchor.sql"),
        },
        Migration {
            version: 17,
            name: "guard",
            sql: include_str!("../../../migrations/sqlite/0017_guard.sql"),
        },
        Migration {
            version: 18,
            name: "heartbeats",
            sql: include_str!("../../../migrations/sqlite/0018_heartbeats.sql"),
        },
        Migration {
            version: 19,
            name: "queues",
            sql: include_str!("../../../migrations/sqlite/0019_queues.sql"),
        },
        Migration {
            version: 20,
            name: "canonical",
            sql: include_str!("../../../migrations/sqlite/0020_canonical.sql"),
        },
        Migration {
            version: 21,
            name: "canonical_days",
            sql: include_str!("../../../migrations/sqlite/0021_canonical_days.sql"),
        },
        Migration {
            version: 22,
            name: "sinks",
            sql: include_str!("../../../migrations/sqlite/0022_sinks.sql"),
        },
        Migration {
            version: 23,
            name: "retries",
            sql: include_str!("../../../migrations/sqlite/0023_retries.sql"),
        },
        Migration {
            version: 24,
            name: "pauses",
            sql: include_str!("../../../migrations/sqlite/0024_pauses.sql"),
        },
        Migration {
            version: 25,
            name: "readers",
            sql: include_str!("../../../migrations/sqlite/0025_readers.sql"),
        },
        Migration {
            version: 26,
            name: "application",
            sql: include_str!("../../../migrations/sqlite/0026_application.sql"),
        },
        Migration {
            version: 27,
            name: "failures",
            sql: include_str!("../../../migrations/sqlite/0027_failures.sql"),
        },
        Migration {
            version: 28,
            name: "partitions",
            sql: include_str!("../../../migrations/sqlite/0028_partitions.sql"),
        },
    ];

    const BEGIN: &'static str = "BEGIN IMMEDIATE";

    async fn migrated(connection: &mut SqliteConnection) -> sqlx::Result<Vec<Migrated>> {
        let exists: bool = sqlx::query_scalar(
            "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'handstamp_migrations')",
        )
        .fetch_one(&mut *connection)
        .await?;
        if !exists {
            return Ok(Vec::new());
        }
        let rows: Vec<(i32, Option<Vec<u8>>)> =
            sqlx::query_as("SELECT version, checksum FROM handstamp_migrations ORDER BY version")
                .fetch_all(connection)
                .await?;
        Ok(rows.into_iter().map(|(version, checksum)| Migrated { version, checksum }).collect())
    }

    /// Enables WAL mode, in which readers and the writer do not block each other. The mode persists in the file.
    ///
    /// The busy timeout does not cover concurrent mode changes, so this function retries them itself.
    async fn prepare(connection: &mut SqliteConnection) -> sqlx::Result<()> {
        let deadline = Instant::now() + MODE_TIMEOUT;
        loop {
            let Err(error) = sqlx::query("PRAGMA journal_mode = WAL").execute(&mut *connection).await else {
                return Ok(());
            };
            if !is_busy(&error) || Instant::now() >= deadline {
                return Err(error);
            }
            // Add jitter so that the retries do not collide again.
            let apart = u64::from(deadline.saturating_duration_since(Instant::now()).subsec_nanos() % 20);
            tokio::time::sleep(Duration::from_millis(5 + apart)).await;
        }
    }

    /// Does nothing, because BEGIN IMMEDIATE already took the database's only write lock.
    async fn try_lock_migrations(_: &mut SqliteConnection) -> sqlx::Result<bool> {
        Ok(true)
    }

    async fn run(connection: &mut SqliteConnection, migration: &'static Migration) -> sqlx::Result<()> {
        sqlx::raw_sql(migration.sql).execute(connection).await?;
        Ok(())
    }

    async fn record_checksum(
        connection: &mut SqliteConnection,
        version: i32,
        checksum: &[u8],
    ) -> sqlx::Result<()> {
        sqlx::query("UPDATE handstamp_migrations SET checksum = ?2 WHERE version = ?1")
            .bind(version)
            .bind(checksum)
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn missing_right(_: &mut SqliteConnection) -> sqlx::Result<String> {
        Ok("to write to the database file".to_owned())
    }

    /// SQLite has no roles. Write access to the file permits everything.
    fn grants(_: &str) -> String {
        String::new()
    }
}

/// Returns whether the error's primary result code is `SQLITE_BUSY`.
fn is_busy(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    code.and_then(|code| code.parse::<u32>().ok()).is_some_and(|code| code & 0xff == 5)
}
