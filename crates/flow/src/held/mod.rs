//! Decides how held messages, which wait in the database, run beside live ones.

mod catch_up;
mod pace;
mod recall;
mod state;
mod unit;

pub use catch_up::{CatchUp, CatchUpStep, Rank, RetryResult};
pub(crate) use pace::local_rest;
pub use pace::{LeasePace, unit_rest};
pub use recall::RecallBudget;
pub use state::{HeldColumns, HeldState};
pub use unit::{Route, UnitAccess, UnitLocks};
