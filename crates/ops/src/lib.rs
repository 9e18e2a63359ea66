//! Metrics, health, spans, logs and maintenance tasks.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![allow(
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    reason = "most items are public only to sibling crates"
)]

pub mod circuit;
pub mod health;
mod intervals;
pub mod limiter;
pub mod maintenance;
#[cfg(feature = "otel")]
mod messaging;
pub mod metrics;
pub mod names;
pub mod outbox;
pub mod report;
pub mod request;
pub mod signal;
pub mod spans;
pub mod tasks;

pub use intervals::Intervals;
