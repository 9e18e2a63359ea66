//! The store for PostgreSQL 15 or newer. Every name is schema-qualified and every setting is transaction-local, so it
//! works behind a pooler in transaction mode.

mod audit;
mod consumers;
mod days;
mod dead_letters;
pub(super) mod effects;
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
