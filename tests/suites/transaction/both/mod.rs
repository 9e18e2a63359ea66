//! The tests that run on both databases. Each database's module includes this one, and supplies the imports below.

mod application;
mod batches;
mod blocked;
mod bulk;
mod collisions;
mod delivery;
mod dispatch;
mod duplicates;
mod failing_jobs;
mod final_answers;
pub mod handlers;
mod heartbeats;
mod hooks;
mod job_ends;
pub mod jobs;
mod late;
mod old_rows;
mod outbox;
mod parking;
mod partitions;
mod passes;
mod progress;
mod publish_all;
mod registry;
mod replays;
mod repositories;
mod request_clients;
mod request_retries;
pub mod requests;
mod responses;
mod resubmissions;
mod results;
mod retention;
mod schedules;
mod schema;
mod schema_file;
mod sea_orm;
mod sequence_model;
mod spellings;
mod stats;
mod submissions;
mod submit_all;
mod testing;
mod timer_jobs;
pub mod timers;
mod upgrades;
mod upsert_jobs;
mod version_forms;
mod versions;
mod volatile;
mod webhooks;

use super::{
    CATALOG_QUERY, CONCURRENT_WRITERS, Connection, MIGRATIONS, SCHEMA_FILE, Store, effects, empty_database,
    execute, in_dialect, insert_keys, keys, limited_calls, new_database, payloads, processed_times, versions,
};

/// Ends the scheduled retries, which a worker would run before any later message with their key.
async fn end_retries(database: &crate::database::Database<Store>) {
    execute(database, "UPDATE {dead_letters} SET replay_at = NULL, order_key = NULL").await;
    execute(database, "DELETE FROM {blocked}").await;
}

/// Reads one number, with the inbox's tables in braces.
pub async fn number(database: &crate::database::Database<Store>, sql: &str) -> i64 {
    sqlx::query_scalar(sqlx::AssertSqlSafe(in_dialect(sql, ""))).fetch_one(&database.pool).await.unwrap()
}

/// Waits until `rows`, a table with an optional condition, has this many.
pub async fn until_count(database: &crate::database::Database<Store>, rows: &str, expected: i64) {
    handstamp_tests::eventually(crate::database::WAIT_TIMEOUT, async || {
        let found = number(database, &format!("SELECT count(*) FROM {rows}")).await;
        handstamp_tests::reached(found, expected).map_err(|error| error.context(format!("rows of {rows}")))
    })
    .await;
}
