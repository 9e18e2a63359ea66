use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::error::BoxDynError;
use sqlx::query::Query;
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{Arguments as _, Executor as _, Row as _, Sqlite, SqliteConnection};

use super::{Column, Dialect, List, Parameter, Rendered, Syntax};

impl Dialect for Sqlite {
    const SYNTAX: Syntax = Syntax::Sqlite;
    /// There is no network to fail. This only needs to allow for the pool's `busy_timeout`.
    const STATEMENT_TIMEOUT: Duration = Duration::from_mins(1);
    const BY_DAY: bool = false;

    fn qualify(text: &str) -> String {
        text.replace("handstamp.", "handstamp_")
    }

    fn bind<'t>(arguments: &mut SqliteArguments, value: impl Parameter<'t>) -> Result<(), BoxDynError> {
        arguments.add(value)
    }

    fn bind_list<'t>(arguments: &mut SqliteArguments, list: impl List<'t>) -> Result<(), BoxDynError> {
        arguments.add(serde_json::to_string(&list)?)
    }

    fn column<T: Column>(row: &SqliteRow, position: usize) -> sqlx::Result<T> {
        row.try_get(position)
    }

    fn list_column(row: &SqliteRow, position: usize) -> sqlx::Result<Vec<String>> {
        serde_json::from_str(row.try_get(position)?).map_err(sqlx::Error::decode)
    }

    async fn run_script(connection: &mut SqliteConnection, script: &'static str) -> sqlx::Result<()> {
        connection.execute(script).await.map(drop)
    }

    async fn copy_out<'c>(
        _: &'c mut Self::Connection,
        _: &str,
    ) -> sqlx::Result<BoxStream<'c, sqlx::Result<Bytes>>> {
        Err(sqlx::Error::Configuration("SQLite has no COPY".into()))
    }

    async fn execute(
        connection: &mut SqliteConnection,
        statement: Rendered<SqliteArguments>,
    ) -> sqlx::Result<u64> {
        Ok(query(statement).execute(connection).await?.rows_affected())
    }

    async fn fetch_all(
        connection: &mut SqliteConnection,
        statement: Rendered<SqliteArguments>,
    ) -> sqlx::Result<Vec<SqliteRow>> {
        query(statement).fetch_all(connection).await
    }

    fn fetch(
        connection: &mut SqliteConnection,
        query: sqlx::SqlStr,
    ) -> BoxStream<'_, sqlx::Result<SqliteRow>> {
        sqlx::query(query).persistent(false).fetch(connection)
    }

    async fn fetch_optional(
        connection: &mut SqliteConnection,
        statement: Rendered<SqliteArguments>,
    ) -> sqlx::Result<Option<SqliteRow>> {
        query(statement).fetch_optional(connection).await
    }
}

/// Caches every statement, because SQLite's plans do not depend on the size of a table.
fn query<'q>(statement: Rendered<SqliteArguments>) -> Query<'q, Sqlite, SqliteArguments> {
    sqlx::query_with(statement.text, statement.arguments)
}
