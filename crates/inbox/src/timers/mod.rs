//! Jobs and events that wait for their time.
//!
//! A timer fires by moving to the jobs or the outbox in one transaction. Retries and order apply from then on.

pub mod admin;
mod backdate;
mod bulk;
pub mod clock;
pub mod declarations;
mod fire;
mod named_jobs;
mod run_now;
pub mod schedules;
pub(crate) mod timing;
mod write;

pub use self::backdate::backdate;
pub(crate) use self::bulk::{TimerChange, change_all};
pub use self::fire::{DueTimers, fire, oldest_due};
pub use self::run_now::{contents, run_now, run_period};
pub use self::timing::TimerName;
pub use self::write::postpone;
pub(crate) use self::write::{cancel, set};
