//! The trait through which a database runs shared statements.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::error::BoxDynError;
use sqlx::{Database, SqlStr};

use super::{Column, List, Parameter, Rendered, Syntax};

/// Runs the statements that all databases share.
pub trait Dialect: Database {
    /// Selects the translation of markers.
    const SYNTAX: Syntax;

    /// The client-side timeout for a statement. It exceeds the lock timeout, and is meant to detect a
    /// database that does not respond.
    const STATEMENT_TIMEOUT: Duration;

    /// Whether this database supports daily tables.
    const BY_DAY: bool;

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

    /// Runs statements as they are, without preparing them.
    fn run_script(
        connection: &mut Self::Connection,
        script: &'static str,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Runs `COPY … TO STDOUT`.
    fn copy_out<'c>(
        connection: &'c mut Self::Connection,
        statement: &str,
    ) -> impl Future<Output = sqlx::Result<BoxStream<'c, sqlx::Result<Bytes>>>> + Send;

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

    /// Runs a query without parameters, and returns its rows as they arrive.
    fn fetch(connection: &mut Self::Connection, query: SqlStr) -> BoxStream<'_, sqlx::Result<Self::Row>>;

    /// Runs a statement and returns its first row.
    fn fetch_optional(
        connection: &mut Self::Connection,
        statement: Rendered<Self::Arguments>,
    ) -> impl Future<Output = sqlx::Result<Option<Self::Row>>> + Send;
}
