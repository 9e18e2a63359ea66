//! Combines what each feature needs from a database.

use crate::db::Dialect;
use crate::store::maintenance::MaintenanceStore;
use crate::store::postgres_only::PostgresOnly;
use crate::transaction::claim::ClaimStore;

/// A database that can hold an inbox: `sqlx::Postgres` or `sqlx::Sqlite`.
///
/// Its supertraits contain all database-specific behavior.
pub trait Store: Dialect + ClaimStore + MaintenanceStore + PostgresOnly {}

impl<DB: Dialect + ClaimStore + MaintenanceStore + PostgresOnly> Store for DB {}
