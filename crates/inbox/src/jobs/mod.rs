//! Jobs: messages that the application writes in its own transaction.

mod admin;
pub mod by_id;
mod cancellation;
mod comparison;
pub(crate) mod failure_handlers;
mod insert;
pub(crate) mod options;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod refusal;
mod row;
pub mod search;
pub(crate) mod submit;
pub mod unattended;
mod wakeups;

pub use self::admin::{JobFilter, list, show};
pub use self::by_id::{JobCancellation, JobRef};
pub use self::cancellation::{CancelledJobs, cancel, cancel_observed};
pub use self::refusal::{ResubmissionRefused, Submitter};
pub use self::row::JobRow;
pub use self::wakeups::listen;
pub use crate::waiting::job_copies::FoundJob;
pub use crate::waiting::job_state::JobState;
pub use crate::waiting::job_status::JobStatus;
pub use crate::waiting::transitions::JobFailure;
