//! Decides how held messages, which wait in the database, run beside live ones.

mod backoff;
mod catch_up;
mod deferred;
mod failing_keys;
mod limits;
mod permits;
mod rank;
mod read_ahead;
mod recall;
mod retry_limit;
mod round_robin;
mod search;
mod state;
mod unit;

pub(crate) use backoff::local_backoff;
pub use backoff::unit_backoff;
pub use catch_up::{CatchUp, CatchUpBatch, CatchUpStep, MessageResult, RetryPage, RetryResult};
pub use deferred::DeferredRetries;
pub use limits::LeaseLimits;
pub use permits::PermitRotation;
pub use rank::Rank;
pub use read_ahead::ReadAhead;
pub use recall::{RecallBudget, RetryCost, RunMode};
pub use retry_limit::RetryLimit;
pub use round_robin::{DuePosition, KeyShare, ShareKey, ShareResult};
pub use search::{Page, Scan, WaitingEvent, WaitingSearch};
pub use state::{WaitingColumns, WaitingState};
pub use unit::{Route, UnitAccess, UnitLocks};
