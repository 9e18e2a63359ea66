//! The poll for work, workers' heartbeats and table statistics.

mod caveat;
pub mod heartbeats;
pub mod inbox_stats;
pub mod poll;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;
mod store;

pub use self::caveat::Caveat;
pub use self::store::StatusStore;
