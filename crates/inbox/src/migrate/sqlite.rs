use std::borrow::Cow;
use std::time::{Duration, Instant};

use sqlx::{Sqlite, SqliteConnection};

use super::MigrationStore;
use super::history::{Migration, include_migrations};

const MODE_TIMEOUT: Duration = Duration::from_secs(10);

impl MigrationStore for Sqlite {
    const MIGRATIONS: &'static [Migration] = include_migrations!("sqlite");

    const BEGIN: &'static str = "BEGIN IMMEDIATE";

    fn schema_error() -> Option<String> {
        None
    }

    async fn obstacle(_: &mut SqliteConnection) -> sqlx::Result<Option<String>> {
        Ok(None)
    }

    fn migration_text(migration: &'static Migration) -> Cow<'static, str> {
        Cow::Owned(migration.sql())
    }

    /// Enables WAL mode, in which readers and the writer do not block each other. The mode persists in the file.
    ///
    /// The busy timeout does not cover concurrent mode changes, so this function retries them itself.
    async fn prepare_migrations(connection: &mut SqliteConnection) -> sqlx::Result<()> {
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

    /// The write lock already excludes every other transaction.
    async fn try_lock_migrations(_: &mut SqliteConnection) -> sqlx::Result<bool> {
        Ok(true)
    }

    async fn run_migration(
        connection: &mut SqliteConnection,
        migration: &'static Migration,
    ) -> sqlx::Result<()> {
        sqlx::raw_sql(sqlx::AssertSqlSafe(migration.sql())).execute(connection).await?;
        Ok(())
    }

    async fn missing_privilege(_: &mut SqliteConnection) -> sqlx::Result<String> {
        Ok("to write to the database file".to_owned())
    }

    fn grants(_: &str) -> String {
        String::new()
    }
}

/// Returns whether the error's primary result code is `SQLITE_BUSY`.
fn is_busy(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    code.and_then(|code| code.parse::<u32>().ok()).is_some_and(|code| code & 0xff == 5)
}
