//! A handler with no options gives the right rows. `both` runs on PostgreSQL and on SQLite.

#![allow(clippy::unwrap_used, reason = "a test that panics has failed")]

mod postgres;
mod queue;
mod sqlite;
