//! The inbox: its tables, and the transaction that runs a handler.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
#![allow(
    clippy::missing_errors_doc,
    clippy::must_use_candidate,
    clippy::return_self_not_must_use,
    reason = "most items are public only to sibling crates"
)]
#![cfg_attr(
    not(any(feature = "postgres", feature = "sqlite")),
    allow(dead_code, reason = "no database is enabled")
)]

pub mod apply;
pub mod failure;
pub mod follow_up;
pub mod handler;
mod inbox;
pub mod migrate;
#[cfg(feature = "sea-orm")]
pub mod orm;
pub mod precompiled;
pub mod request;
pub mod retention;
pub mod store;
