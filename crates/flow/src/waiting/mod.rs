//! Decides how held messages, which wait in the database, run beside live ones.

mod catch_up;
mod failing_keys;
mod pace;
mod rank;
mod recall;
mod round_robin;
mod search;
mod state;
mod unit;

pub use catch_up::{CatchUp, CatchUpBatch, CatchUpStep, MessageResult, RetryPage, RetryResult};
pub(crate) use pace::local_backoff;
pub use pace::{LeasePace, unit_backoff};
pub use rank::Rank;
pub use recall::{RecallBudget, RetryCost, RunMode};
pub use round_robin::{DuePosition, KeyShare, ShareKey, ShareResult};
pub use search::{Page, Scan, WaitingEvent, WaitingSearch};
pub use state::{WaitingColumns, WaitingState};
pub use unit::{Route, UnitAccess, UnitLocks};
