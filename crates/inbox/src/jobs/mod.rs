//! Jobs: messages that the application writes in its own transaction.

pub mod admin;
mod insert;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod submit;
pub mod unattended;
mod wakeups;

pub use self::admin::{CancelledJobs, can_cancel, cancel, list, show};
pub use self::wakeups::listen;
