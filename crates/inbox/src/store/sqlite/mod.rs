//! The SQLite store, for tests and small tools: one writer at a time, no server, no transaction ids.
//!
//! A failed statement does not abort an SQLite transaction, so a handler that swallows a database error is detected
//! only on PostgreSQL.

mod audit;
mod consumers;
mod days;
mod dead_letters;
mod effects;
mod footprint;
mod heartbeats;
mod held;
mod inbox_stats;
mod keys;
mod leases;
mod migrations;
mod outbox;
mod outbox_admin;
mod progress;
mod queues;
mod relay_leases;
mod replays;
mod results;
mod retention;
mod server;
mod server_info;
mod sweep;
mod transaction;
mod versions;
