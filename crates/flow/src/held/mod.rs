//! Decides how held messages, which wait in the database, run beside live ones.

mod catch_up;
mod pace;
mod state;
mod unit;

pub use catch_up::{CatchUp, CatchUpStep, Rank, RetryResult};
pub(crate) use pace::local_rest;
pub use pace::{LeasePace, recall_rest, unit_rest};
pub use state::{HeldColumns, HeldState};
pub use unit::{Route, UnitAccess, UnitLocks};
