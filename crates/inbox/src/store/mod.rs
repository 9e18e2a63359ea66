//! Inbox storage: the keys that each consumer has applied, written in the same transaction as their effects.
//!
//! Each subject's module holds its statements, written once for all databases with the `sql` module. [`Store`] covers
//! what really differs, and the `postgres` and `sqlite` modules implement it.

mod access;
pub mod audit;
mod bookmarks;
pub mod consumers;
#[macro_use]
pub mod dead_letters;
mod dialect;
pub mod effects;
mod floors;
pub mod hints;
pub mod id_sequences;
pub mod leases;
pub(crate) mod migrations;
pub mod outbox;
pub mod outgoing;
pub mod poll;
pub mod progress;
pub mod queues;
mod rate_limits;
pub mod readers;
pub mod retention;
pub(crate) mod sql;
mod status;
pub(crate) mod submit;
pub mod timers;
pub mod transaction;

#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "postgres")]
mod schema;
#[cfg(feature = "sqlite")]
mod sqlite;

// Callers name a subject's module without its folder.
pub use consumers::pauses;
pub(crate) use dead_letters::order_keys;
pub use dead_letters::{bulk_replay, held, pending, replays, retries, sequences, transitions, versions};
pub use outbox::admin as outbox_admin;
pub(crate) use progress::tracking;
pub use progress::truncation;
pub(crate) use retention::layout;
pub use retention::{days, keys, results, sweep};
pub use status::{heartbeats, inbox_stats, server, server_info, unattended, waiting};
pub(crate) use transaction::{claim, connections, link, locks, sharing};
pub use transaction::{footprint, role};

pub use crate::inbox::Inbox;
pub use access::Access;
pub use claim::Isolation;
pub use claim::Tables;
pub(crate) use claim::{Begin, ClaimItem, ClaimRequest, Guard, GuardFailure, GuardedPartition};
pub use connections::Connections;
pub use dialect::{Dialect, MaintenanceStore, PostgresOnly, Store};
#[cfg(feature = "postgres")]
pub use postgres::effects::{Effect, EffectArguments, Effects};
pub(crate) use transaction::pools::HandlerSlot;
pub use transaction::pools::SharedPool;
pub use transaction::shared::SharedConnection;
