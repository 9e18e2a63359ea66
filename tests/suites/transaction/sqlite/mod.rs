use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::keys::ProcessedAt;
use sqlx::AssertSqlSafe;

use crate::database::Database;
use crate::messages::event_header;

#[path = "../both/mod.rs"]
mod both;
mod days;
mod journal;
mod own_rollbacks;
mod write_lock;

/// SQLite has no external calls, so the dispatch model makes none.
mod limited_calls {
    pub const IS_SUPPORTED: bool = false;

    pub fn add<S>(
        worker: handstamp::WorkerBuilder<sqlx::Sqlite, S>,
    ) -> handstamp::WorkerBuilder<sqlx::Sqlite, S> {
        worker
    }
}

type Connection = sqlx::SqliteConnection;
type Store = sqlx::Sqlite;

async fn new_database() -> Database<Store> {
    Database::<Store>::new().await
}

async fn empty_database() -> Database<Store> {
    Database::<Store>::empty().await
}

const CONCURRENT_WRITERS: bool = false;
const MIGRATIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../migrations/sqlite");
const SCHEMA_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/inbox/schema/sqlite.sql");
const CATALOG_QUERY: &str = include_str!("catalog.sql");

/// What the statements of earlier versions leave open.
fn in_dialect(sql: &str, event: &str) -> String {
    sql.replace('{', "handstamp_")
        .replace('}', "")
        .replace("<topics>", "'[\"deposits\"]'")
        .replace("<topic_id>", "X'00000000000000000000000000000001'")
        .replace("<shard>", "")
        .replace("<0>", "")
        .replace("<now>", "unixepoch() - 1577836800")
        .replace("<key>", &format!("CAST(char(2) || '{event}' AS BLOB)"))
        .replace("<bytes>", "CAST('a' AS BLOB)")
        .replace("<headers>", &format!("X'{}'", event_header(event)))
}

/// Runs a statement with the inbox's tables in braces.
async fn execute(database: &Database<Store>, sql: &str) {
    let sql = sql.replace('{', "handstamp_").replace('}', "");
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&database.pool).await.unwrap();
}

/// The events that were applied, in the order of their statements.
async fn effects(database: &Database<Store>) -> Vec<String> {
    sqlx::query_scalar("SELECT event FROM effect ORDER BY rowid").fetch_all(&database.pool).await.unwrap()
}

/// How many keys are remembered.
async fn keys(database: &Database<Store>) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM handstamp_inbox").fetch_one(&database.pool).await.unwrap()
}

/// How many of them with what tells their payload from another.
async fn payloads(database: &Database<Store>) -> i64 {
    sqlx::query_scalar("SELECT count(fingerprint) FROM handstamp_inbox")
        .fetch_one(&database.pool)
        .await
        .unwrap()
}

/// Makes a consumer remember that many keys more, all stamped at that time.
async fn insert_keys(database: &Database<Store>, consumer: ConsumerId, count: i32, at: ProcessedAt) {
    sqlx::query(
        "WITH RECURSIVE series (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM series WHERE n < $3)
         INSERT INTO handstamp_inbox (at, consumer, key) SELECT $1, $2, randomblob(17) FROM series",
    )
    .bind(at.0)
    .bind(consumer.0)
    .bind(count)
    .execute(&database.pool)
    .await
    .unwrap();
}

/// When the remembered keys were stamped, in the order in which they are stored.
async fn processed_times(database: &Database<Store>) -> Vec<ProcessedAt> {
    let processed_times = sqlx::query_scalar("SELECT at FROM handstamp_inbox ORDER BY rowid");
    processed_times.fetch_all(&database.pool).await.unwrap().into_iter().map(ProcessedAt).collect()
}

/// The migrations that the database has had.
async fn versions(database: &Database<Store>) -> Vec<i32> {
    let versions = sqlx::query_scalar("SELECT version FROM handstamp_migrations ORDER BY version");
    versions.fetch_all(&database.pool).await.unwrap()
}

#[tokio::test]
async fn an_id_names_one_event_after_a_cleaner_reset_the_sequences() {
    let database = new_database().await;
    execute(&database, "DELETE FROM sqlite_sequence").await;
    let mut transaction = database.pool.begin().await.unwrap();
    let record = handstamp::Record::to("orders");
    for record in [record.clone(), record.via("sink")] {
        handstamp::Outbox::without_relay().publish(&mut *transaction, record).await.unwrap();
    }
    transaction.commit().await.unwrap();
    let change = handstamp_inbox::outbox::admin::OutboxChange::Drop;
    assert_eq!(handstamp_inbox::outbox::admin::change(&database.pool, change, &[1]).await.unwrap(), [1]);
}
