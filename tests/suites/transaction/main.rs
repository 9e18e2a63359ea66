//! The inbox transaction on real databases. `both` is compiled once for each of them.

#![allow(clippy::duplicate_mod, reason = "`both` is compiled once for each database")]
#![allow(clippy::unwrap_used, reason = "a test that panics has failed")]
#![cfg_attr(not(feature = "full"), expect(dead_code, reason = "only the PostgreSQL tests use some fixtures"))]

mod database;
mod messages;
#[cfg(feature = "full")]
mod postgres;
#[cfg(feature = "full")]
mod query_macros;
mod sqlite;
