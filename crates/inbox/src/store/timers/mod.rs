//! Jobs and events that wait for their time.
//!
//! A timer fires by moving to the jobs or the outbox in one transaction. Retries and order apply from then on.

pub mod admin;
mod backdate;
pub mod declarations;
mod fire;
mod run_now;
pub mod schedules;
mod write;

pub use backdate::backdate;
pub use fire::{DueTimers, fire, oldest_due};
pub use run_now::{contents, run_now};
pub use write::postpone;
pub(crate) use write::{cancel, set};
