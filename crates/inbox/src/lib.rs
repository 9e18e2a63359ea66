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

pub mod api;
pub mod apply;
pub mod calls;
pub mod consumers;
pub mod db;
pub mod dead_letters;
pub mod failure;
pub mod jobs;
pub mod keys;
pub mod migrate;
pub mod outbox;
pub mod precompiled;
pub mod retention;
pub mod server;
pub mod status;
pub mod timers;
pub mod transaction;
pub mod waiting;
