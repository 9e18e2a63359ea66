//! The traits that a database implements.
//!
//! They have no default methods, because one that does nothing would leave a new database without its locks.

use sqlx::Database;
use sqlx::error::BoxDynError;

use super::{Column, List, Parameter, Rendered, Syntax};
use crate::api::Store;
use crate::store::maintenance::MaintenanceStore;
use crate::transaction::claim::ClaimStore;

/// Runs the statements that all databases share.
pub trait Dialect: Database {
    /// Selects the translation of markers.
    const SYNTAX: Syntax;

    /// Rewrites names such as `handstamp.inbox` to this database's tables.
    fn qualify(text: &str) -> String;

    /// Adds a parameter.
    fn bind<'t>(arguments: &mut Self::Arguments, value: impl Parameter<'t>) -> Result<(), BoxDynError>;

    /// Adds a list as one parameter.
    fn bind_list<'t>(arguments: &mut Self::Arguments, list: impl List<'t>) -> Result<(), BoxDynError>;

    /// Decodes a column.
    fn column<T: Column>(row: &Self::Row, position: usize) -> sqlx::Result<T>;

    /// Decodes a column that was written as a list.
    fn list_column(row: &Self::Row, position: usize) -> sqlx::Result<Vec<String>>;

    /// Runs a statement and returns the number of affected rows.
    fn execute(
        connection: &mut Self::Connection,
        statement: Rendered<Self::Arguments>,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    /// Runs a statement and returns all rows.
    fn fetch_all(
        connection: &mut Self::Connection,
        statement: Rendered<Self::Arguments>,
    ) -> impl Future<Output = sqlx::Result<Vec<Self::Row>>> + Send;

    /// Runs a statement and returns its first row.
    fn fetch_optional(
        connection: &mut Self::Connection,
        statement: Rendered<Self::Arguments>,
    ) -> impl Future<Output = sqlx::Result<Option<Self::Row>>> + Send;
}
