use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::Query;
use sqlx::{Arguments as _, Executor as _, PgConnection, Postgres, Row as _};

use super::schema::here;
use super::{Column, Dialect, List, Parameter, Rendered, Syntax};

impl Dialect for Postgres {
    const SYNTAX: Syntax = Syntax::Postgres;
    const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);
    const BY_DAY: bool = true;

    fn qualify(text: &str) -> String {
        here(text).into_owned()
    }

    fn bind<'t>(arguments: &mut PgArguments, value: impl Parameter<'t>) -> Result<(), BoxDynError> {
        arguments.add(value)
    }

    fn bind_list<'t>(arguments: &mut PgArguments, list: impl List<'t>) -> Result<(), BoxDynError> {
        arguments.add(list)
    }

    fn column<T: Column>(row: &PgRow, position: usize) -> sqlx::Result<T> {
        row.try_get(position)
    }

    fn list_column(row: &PgRow, position: usize) -> sqlx::Result<Vec<String>> {
        row.try_get(position)
    }

    async fn run_script(connection: &mut PgConnection, script: &'static str) -> sqlx::Result<()> {
        connection.execute(script).await.map(drop)
    }

    async fn copy_out<'c>(
        connection: &'c mut Self::Connection,
        statement: &str,
    ) -> sqlx::Result<BoxStream<'c, sqlx::Result<Bytes>>> {
        connection.copy_out_raw(statement).await
    }

    async fn execute(connection: &mut PgConnection, statement: Rendered<PgArguments>) -> sqlx::Result<u64> {
        Ok(query(statement).execute(connection).await?.rows_affected())
    }

    async fn fetch_all(
        connection: &mut PgConnection,
        statement: Rendered<PgArguments>,
    ) -> sqlx::Result<Vec<PgRow>> {
        query(statement).fetch_all(connection).await
    }

    fn fetch(connection: &mut PgConnection, text: sqlx::SqlStr) -> BoxStream<'_, sqlx::Result<PgRow>> {
        query(Rendered { text, arguments: PgArguments::default(), is_persistent: false }).fetch(connection)
    }

    async fn fetch_optional(
        connection: &mut PgConnection,
        statement: Rendered<PgArguments>,
    ) -> sqlx::Result<Option<PgRow>> {
        query(statement).fetch_optional(connection).await
    }
}

fn query<'q>(statement: Rendered<PgArguments>) -> Query<'q, Postgres, PgArguments> {
    sqlx::query_with(statement.text, statement.arguments).persistent(statement.is_persistent)
}
