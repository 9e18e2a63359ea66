//! Jobs: messages that the application writes in its own transaction.

pub mod admin;
mod insert;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod row;
pub(crate) mod submit;
pub mod unattended;
mod wakeups;

pub use self::admin::{CancelledJobs, cancel, list, show};
pub use self::row::JobRow;
pub use self::wakeups::listen;
