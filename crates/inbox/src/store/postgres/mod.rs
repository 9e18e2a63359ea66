//! The store for PostgreSQL 15 or newer. Every name is schema-qualified and every setting is transaction-local, so it
//! works behind a pooler in transaction mode.

mod maintenance;
mod postgres_only;
