//! The inbox: its tables, and the transaction that runs a handler.
//!
//! This crate is part of `handstamp` and exempt from semver. Depend on `handstamp` instead.
//!
//! `schema/` has the current tables and routines. A folder has one feature's SQL for both databases, and imports only from
//! the rows above its own. `tests/suites/architecture.rs` enforces this table.
//!
//! | Folder | Responsibility |
//! |---|---|
//! | [`compact`] | Keeps generic code from being compiled many times |
//! | [`failure`] | Classifies errors |
//! | [`db`] | Renders and runs statements |
//! | [`keys`] | Looks up processed keys |
//! | [`transaction`] | Connections, BEGIN, the claim, the guard and COMMIT |
//! | [`migrate`] | Migrations |
//! | [`server`] | Checks that a server can hold the inbox |
//! | [`outbox`] | Writes events, and reads them for the relay |
//! | [`waiting`] | The rows that wait to run: their states, when they may run, their rate limits and their dispatch |
//! | [`calls`] | The leases of external calls |
//! | [`dead_letters`] | Replays, drops and erases failed messages |
//! | [`jobs`] | Submits, lists and cancels jobs |
//! | [`timers`] | Timers and schedules |
//! | [`consumers`] | The registry of consumers, and their progress in each source |
//! | [`retention`] | Prunes keys and results |
//! | [`status`] | The poll for work, heartbeats and statistics |
//! | [`api`] | The types that a handler names |
//! | [`apply`] | The executor, which runs a handler in its transaction |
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
pub mod compact;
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
