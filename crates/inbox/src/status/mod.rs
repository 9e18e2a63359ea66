//! Reports for operators: workers' heartbeats, table statistics and checks of the server.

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
