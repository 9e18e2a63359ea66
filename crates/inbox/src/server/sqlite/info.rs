use sqlx::{Pool, Sqlite, SqliteConnection};

use crate::db::{Dialect as _, acquire, within};
use crate::failure::Failure;
use crate::migrate::SchemaVersion;
use crate::server::server_info::{InfoStore, ServerInfo, SqliteInfo};

impl InfoStore for Sqlite {
    async fn server_info(pool: &Pool<Sqlite>) -> Result<ServerInfo, Failure> {
        let mut connection = acquire(pool).await?;
        within(Sqlite::STATEMENT_TIMEOUT, read(&mut connection))
            .await
            .map(ServerInfo::Sqlite)
            .map_err(|error| Failure::environment("reading database information", error))
    }
}

async fn read(connection: &mut SqliteConnection) -> sqlx::Result<SqliteInfo> {
    let journal_mode = sqlx::query_scalar("PRAGMA journal_mode").fetch_one(&mut *connection).await?;
    let synchronous = sqlx::query_scalar("PRAGMA synchronous").fetch_one(&mut *connection).await?;
    let read_only = why_read_only(connection).await?;
    let schema = SchemaVersion::read::<Sqlite>(connection).await?;
    Ok(SqliteInfo { journal_mode, synchronous, read_only, schema })
}

/// Attempts a write and rolls it back. Returns the error if the database is read-only.
async fn why_read_only(connection: &mut SqliteConnection) -> sqlx::Result<Option<String>> {
    // Rewrite the current version, because BEGIN IMMEDIATE alone does not open the file for writing.
    let version: i64 = sqlx::query_scalar("PRAGMA user_version").fetch_one(&mut *connection).await?;
    sqlx::raw_sql("BEGIN").execute(&mut *connection).await?;
    let write = sqlx::AssertSqlSafe(format!("PRAGMA user_version = {version}"));
    let written = sqlx::raw_sql(write).execute(&mut *connection).await;
    sqlx::raw_sql("ROLLBACK").execute(&mut *connection).await?;
    match written {
        Ok(_) => Ok(None),
        Err(sqlx::Error::Database(error)) if is(&*error, &READ_ONLY) => Ok(Some(error.to_string())),
        // Another connection is writing, so the database is writable.
        Err(sqlx::Error::Database(error)) if is(&*error, &BUSY) => Ok(None),
        Err(error) => Err(error),
    }
}

/// `SQLITE_PERM`, `SQLITE_READONLY`, `SQLITE_CANTOPEN`.
const READ_ONLY: [u32; 3] = [3, 8, 14];
/// `SQLITE_BUSY`.
const BUSY: [u32; 1] = [5];

/// Returns whether the error's primary result code is one of `codes`.
fn is(error: &dyn sqlx::error::DatabaseError, codes: &[u32]) -> bool {
    let code = error.code().and_then(|code| code.parse::<u32>().ok());
    code.is_some_and(|code| codes.contains(&(code & 0xff)))
}
