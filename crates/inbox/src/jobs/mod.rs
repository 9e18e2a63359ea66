//! Jobs: messages that the application writes in its own transaction.

mod admin;
mod cancellation;
mod insert;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod refusal;
mod row;
pub(crate) mod submit;
pub mod unattended;
mod wakeups;

pub use self::admin::{JobFilter, list, show};
pub use self::cancellation::{CancelledJobs, cancel, cancel_observed};
pub use self::refusal::{ResubmissionRefused, Submitter};
pub use self::row::JobRow;
pub use self::wakeups::listen;
