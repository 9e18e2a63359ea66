//! The writes that every benchmark variant makes, and the variants that use handstamp.

mod deposit;
mod handlers;
mod publishing;
mod relay;
mod stall;
mod work;
mod worker;

pub use deposit::Deposit;
pub use handlers::{credit, credit_by_key};
pub use relay::relay_application;
pub use stall::Stall;
pub use work::{CREDIT, OnCall, RECORD, Work};
pub use worker::{Handling, ProcessedRecord, Source, apply, run, run_jobs};
