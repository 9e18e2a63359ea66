//! The tests that run on both databases. Each database's module includes this one, and supplies the imports below.

mod application;
mod batches;
mod blocked;
mod bulk;
mod calls;
mod collisions;
mod delivery;
mod duplicates;
pub mod handlers;
mod heartbeats;
mod hooks;
mod late;
mod outbox;
mod parking;
mod partitions;
mod passes;
mod progress;
mod registry;
mod replays;
mod repositories;
mod results;
mod retention;
mod schema;
mod sea_orm;
mod sequence_model;
mod stats;
mod testing;
mod upgrades;
mod version_forms;
mod versions;
mod volatile;
mod webhooks;

use super::{
    Connection, MIGRATIONS, Store, effects, empty_database, execute, in_dialect, insert_keys, keys,
    new_database, payloads, processed_times, versions,
};

/// Ends the scheduled retries, which a worker would run before any later message with their key.
async fn end_retries(database: &crate::database::Database<Store>) {
    execute(database, "UPDATE {dead_letters} SET replay_at = NULL").await;
}
