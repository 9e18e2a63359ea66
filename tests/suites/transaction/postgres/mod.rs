use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::keys::ProcessedAt;
use sqlx::AssertSqlSafe;

use crate::database::Database;
use crate::messages::event_header;

mod blocking;
#[path = "../both/mod.rs"]
mod both;
mod bulk_events;
mod call_groups;
mod calls;
mod campaigns;
mod cancellation_race;
mod chained;
mod classification;
mod connection_reuse;
mod days;
mod doubt;
mod dropped_begin;
mod effects;
mod effects_differential;
mod embedding;
mod event_order;
mod failing_calls;
mod faults;
mod follow_up;
mod grace;
mod hidden_errors;
mod idle_transactions;
mod job_claims;
mod key_order;
mod leases;
mod limited_calls;
mod lock_waits;
mod many_calls;
mod migrations;
mod notifications;
mod out_of_order;
mod owner_routines;
mod payments;
mod plain_sql;
mod polling;
mod pool_limits;
mod postponed;
mod privileges;
mod recorded_output;
mod replaced_types;
mod replay_locks;
mod replication;
mod round_trips;
mod samples;
mod server_checks;
mod session_state;
mod settings;
mod sharing;
mod snapshots;
mod sql_submissions;
mod sweeps;
mod tenants;
mod timeouts;
mod timer_order;
mod torture_batches;
mod unanswered_statements;

type Connection = sqlx::PgConnection;
type Store = sqlx::Postgres;

async fn new_database() -> Database<Store> {
    Database::<Store>::new().await
}

async fn empty_database() -> Database<Store> {
    Database::<Store>::empty().await
}

const CONCURRENT_WRITERS: bool = true;
const MIGRATIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../migrations/postgres");
const SCHEMA_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/inbox/schema/postgres.sql");
const CATALOG_QUERY: &str = include_str!("catalog.sql");

/// What the statements of earlier versions leave open.
fn in_dialect(sql: &str, event: &str) -> String {
    sql.replace('{', "handstamp.")
        .replace('}', "")
        .replace("<topics>", "ARRAY['deposits']")
        .replace("<topic_id>", "'00000000-0000-0000-0000-000000000001'")
        .replace("<shard>", "shard, ")
        .replace("<0>", "0, ")
        .replace("<now>", "extract(epoch FROM now())::int4 - 1577836800")
        .replace("<key>", &format!("'\\x02'::bytea || '{event}'::bytea"))
        .replace("<bytes>", "'a'::bytea")
        .replace("<headers>", &format!("'\\x{}'", event_header(event)))
}

/// Runs a statement with the inbox's tables in braces.
async fn execute(database: &Database<Store>, sql: &str) {
    let sql = sql.replace('{', "handstamp.").replace('}', "");
    sqlx::raw_sql(AssertSqlSafe(sql)).execute(&database.pool).await.unwrap();
}

/// The events that were applied, in the order of their statements.
async fn effects(database: &Database<Store>) -> Vec<String> {
    sqlx::query_scalar("SELECT event FROM effect ORDER BY to_jsonb(effect) -> 'place', ctid")
        .fetch_all(&database.pool)
        .await
        .unwrap()
}

/// How many keys are remembered.
async fn keys(database: &Database<Store>) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM handstamp.inbox").fetch_one(&database.pool).await.unwrap()
}

/// How many of them with what tells their payload from another.
async fn payloads(database: &Database<Store>) -> i64 {
    sqlx::query_scalar("SELECT count(fingerprint) FROM handstamp.inbox")
        .fetch_one(&database.pool)
        .await
        .unwrap()
}

/// Makes a consumer remember that many keys more, all stamped at that time.
async fn insert_keys(database: &Database<Store>, consumer: ConsumerId, count: i32, at: ProcessedAt) {
    sqlx::query(
        "INSERT INTO handstamp.inbox (at, consumer, key)
         SELECT $1, $2, '\\x02'::bytea || convert_to(gen_random_uuid()::text, 'UTF8')
         FROM generate_series(1, $3)",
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
    let processed_times = sqlx::query_scalar("SELECT at FROM handstamp.inbox ORDER BY ctid");
    processed_times.fetch_all(&database.pool).await.unwrap().into_iter().map(ProcessedAt).collect()
}

/// The migrations that the database has had.
async fn versions(database: &Database<Store>) -> Vec<i32> {
    let versions = sqlx::query_scalar("SELECT version FROM handstamp.migrations ORDER BY version");
    versions.fetch_all(&database.pool).await.unwrap()
}
