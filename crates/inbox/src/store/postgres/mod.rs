//! The store for PostgreSQL 15 or newer. Every name is schema-qualified and every setting is transaction-local, so it
//! works behind a pooler in transaction mode.

mod consumers;
mod days;
pub(super) mod effects;
mod footprint;
mod heartbeats;
mod held;
mod inbox_stats;
mod keys;

mod migrations;
mod outbox;

mod progress;

mod dialect;
mod listen;
mod maintenance;
mod postgres_only;
mod server;
mod server_info;
mod sweep;
mod transaction;
mod versions;
