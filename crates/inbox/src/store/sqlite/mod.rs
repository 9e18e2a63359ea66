//! The SQLite store, for tests and small tools: one writer at a time, no server, no transaction ids.
//!
//! A failed statement does not abort an SQLite transaction, so a handler that swallows a database error is detected
//! only on PostgreSQL.

mod maintenance;
mod postgres_only;
