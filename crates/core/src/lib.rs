//! Messages, keys, filters and the types that brokers and the inbox share.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![allow(
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    reason = "most items are public only to sibling crates"
)]

#[cfg(feature = "batches")]
pub mod batches;
pub mod error;
pub mod escape;
pub mod failpoint;
pub mod filter;
pub mod format;
pub mod key;
pub mod message;
pub mod partition;
pub mod record;
pub mod round;
pub mod sink;
pub mod source;
pub mod sync;
pub mod tenant;
#[cfg(feature = "otel")]
pub mod trace;
pub mod utc;
pub mod version;
pub mod wrapper;

/// Makes a property test repeatable.
#[cfg(test)]
fn seeded() -> proptest::test_runner::Config {
    let rng_seed = proptest::test_runner::RngSeed::Fixed(8785);
    proptest::test_runner::Config { rng_seed, ..Default::default() }
}

pub use handstamp_schedule::duration;
