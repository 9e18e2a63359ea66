//! Inbox storage: the keys that each consumer has applied, written in the same transaction as their effects.
//!
//! Each subject's module holds its statements, written once for all databases with the `sql` module. [`Store`] covers
//! what really differs, and the `postgres` and `sqlite` modules implement it.

mod access;
pub mod audit;
pub mod bulk_replay;
mod checkout;
mod claim;
mod connections;
mod consumer;
pub mod consumers;
pub mod days;
pub mod dead_letters;
mod dialect;
pub mod effects;
pub mod footprint;
pub mod heartbeats;
pub mod held;
pub mod inbox_stats;
pub mod keys;
mod layout;
pub mod leases;
mod link;
mod locks;
pub(crate) mod migrations;
mod open;
pub(crate) mod order_keys;
pub mod outbox;
pub mod outbox_admin;
pub mod outgoing;
pub mod pauses;
pub mod pending;
pub mod progress;
pub mod queues;
pub mod readers;
mod registration;
pub mod relay_leases;
pub mod replays;
pub mod results;
pub mod retention;
pub mod role;
mod role_switch;
pub mod sequences;
pub mod server;
pub mod server_info;
mod sharing;
pub(crate) mod sql;
pub mod sweep;
mod tracking;
pub mod transaction;
pub mod truncation;
pub mod versions;

#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "postgres")]
mod schema;
#[cfg(feature = "sqlite")]
mod sqlite;

pub use access::Access;
pub use claim::Isolation;
pub use claim::Tables;
pub(crate) use claim::{Begin, ClaimItem, ClaimRequest, Guard, GuardFailure, GuardedPartition};
pub use connections::Connections;
pub use dialect::{Dialect, MaintenanceStore, PostgresOnly, Store};
pub use open::Inbox;
#[cfg(feature = "postgres")]
pub use postgres::effects::{Effect, EffectArguments, Effects};
