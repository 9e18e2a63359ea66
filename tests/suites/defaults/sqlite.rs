use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};

#[path = "both/mod.rs"]
#[expect(clippy::duplicate_mod, reason = "it is compiled once for each database")]
mod both;

type Store = sqlx::Sqlite;
type Connection = sqlx::SqliteConnection;
type Keeper = tempfile::TempDir;

/// What precedes the names of the inbox's tables.
const PREFIX: &str = "handstamp_";
const SERIAL: &str = "integer PRIMARY KEY";
const BYTES: &str = "blob";
const NOW: &str = "unixepoch()";
const HOUR: &str = "3600";

async fn new_database() -> (SqlitePool, Keeper) {
    let folder = tempfile::tempdir().unwrap();
    let options = SqliteConnectOptions::new()
        .filename(folder.path().join("inbox.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal);
    let pool = SqlitePool::connect_with(options).await.unwrap();
    handstamp::migrate(&pool).await.unwrap();
    (pool, folder)
}
