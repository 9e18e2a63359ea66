//! Test tools for handlers.
//!
//! This crate is part of `handstamp` and exempt from semver. Use `handstamp::testing` instead.
#![deny(missing_docs)]

mod advance;
mod attempt;
mod delivery;
mod inspect;
mod memory;
mod pending;
mod torture;

pub use advance::{advance, advance_timers};
pub use attempt::OnJobFailure;
pub use inspect::{Parked, Published, enqueued, json_message, parked, published, register};
pub use memory::{MemoryQueue, MemorySource};
pub use pending::{Subscriber, run_until_idle};
pub use torture::{Fault, Look, TortureError, Trial, torture, torture_with_state};
