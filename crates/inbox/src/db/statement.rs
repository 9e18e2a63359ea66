//! Builds and runs a shared statement.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::{Arc, LazyLock, PoisonError, RwLock};

use sqlx::error::BoxDynError;
use sqlx::{AssertSqlSafe, Connection, SqlSafeStr as _, SqlStr};

use super::markers::render;
use super::template::number_parameters;
use super::{Dialect, FromRow, List, Parameter, Row, Syntax};

/// Starts a statement. The connection that runs it determines the database.
pub fn sql<DB: Dialect>(text: &'static str) -> Statement<DB> {
    Statement { text, arguments: Ok(DB::Arguments::default()), is_persistent: true }
}

/// A statement with its parameters. Running it has no timeout unless it is [`timed`](crate::db::Timed::timed).
pub struct Statement<DB: Dialect> {
    text: &'static str,
    arguments: Result<DB::Arguments, BoxDynError>,
    is_persistent: bool,
}

/// A statement in one database's syntax.
pub struct Rendered<A> {
    pub text: SqlStr,
    pub arguments: A,
    pub is_persistent: bool,
}

impl<DB: Dialect> Statement<DB> {
    /// Replaces the text on SQLite.
    pub fn sqlite(self, text: &'static str) -> Self {
        match DB::SYNTAX {
            Syntax::Sqlite => Self { text, ..self },
            Syntax::Postgres => self,
        }
    }

    /// With `false`, PostgreSQL plans the statement on every run. A pooler allows that only inside a transaction.
    pub fn persistent(self, is_persistent: bool) -> Self {
        Self { is_persistent, ..self }
    }

    /// Binds the next parameter.
    pub fn bind<'t>(self, value: impl Parameter<'t>) -> Self {
        self.add(|arguments| DB::bind(arguments, value))
    }

    /// Binds a list as the next parameter.
    pub fn bind_list<'t>(self, list: impl List<'t>) -> Self {
        self.add(|arguments| DB::bind_list(arguments, list))
    }

    fn add(self, add: impl FnOnce(&mut DB::Arguments) -> Result<(), BoxDynError>) -> Self {
        let arguments = self.arguments.and_then(|mut arguments| add(&mut arguments).map(|()| arguments));
        Self { arguments, ..self }
    }

    /// Runs the statement and returns the number of affected rows.
    pub async fn execute<C>(self, connection: &mut C) -> sqlx::Result<u64>
    where
        C: Connection<Database = DB>,
        DB: Dialect<Connection = C>,
    {
        DB::execute(connection, self.rendered()?).await
    }

    /// Returns all rows.
    pub async fn fetch_all<T: FromRow, C>(self, connection: &mut C) -> sqlx::Result<Vec<T>>
    where
        C: Connection<Database = DB>,
        DB: Dialect<Connection = C>,
    {
        let rows = DB::fetch_all(connection, self.rendered()?).await?;
        // Collecting into a `Result` would instantiate several iterator adapters for each type of row.
        let mut decoded = Vec::with_capacity(rows.len());
        for row in rows {
            decoded.push(T::from_row(&Row::<DB>::new(row))?);
        }
        Ok(decoded)
    }

    /// Returns the first row, if there is one.
    pub async fn fetch_optional<T: FromRow, C>(self, connection: &mut C) -> sqlx::Result<Option<T>>
    where
        C: Connection<Database = DB>,
        DB: Dialect<Connection = C>,
    {
        let row = DB::fetch_optional(connection, self.rendered()?).await?;
        row.map(|row| T::from_row(&Row::<DB>::new(row))).transpose()
    }

    /// Returns the first row.
    pub async fn fetch_one<T: FromRow, C>(self, connection: &mut C) -> sqlx::Result<T>
    where
        C: Connection<Database = DB>,
        DB: Dialect<Connection = C>,
    {
        let row = DB::fetch_optional(connection, self.rendered()?).await?;
        T::from_row(&Row::<DB>::new(row.ok_or(sqlx::Error::RowNotFound)?))
    }

    fn rendered(self) -> sqlx::Result<Rendered<DB::Arguments>> {
        Ok(Rendered {
            text: AssertSqlSafe(cached(self.text, DB::SYNTAX, DB::qualify)).into_sql_str(),
            arguments: self.arguments.map_err(sqlx::Error::Encode)?,
            is_persistent: self.is_persistent,
        })
    }
}

/// Renders a text once per process.
pub(super) fn cached(text: &'static str, syntax: Syntax, qualify: fn(&str) -> String) -> Arc<str> {
    type Texts = HashMap<(Discriminant<Syntax>, &'static str), Arc<str>>;
    static RENDERED: LazyLock<RwLock<Texts>> = LazyLock::new(RwLock::default);

    if let Some(rendered) =
        RENDERED.read().unwrap_or_else(PoisonError::into_inner).get(&(discriminant(&syntax), text))
    {
        return Arc::clone(rendered);
    }
    let rendered: Arc<str> = qualify(&render(&number_parameters(text), syntax)).into();
    RENDERED
        .write()
        .unwrap_or_else(PoisonError::into_inner)
        .insert((discriminant(&syntax), text), Arc::clone(&rendered));
    rendered
}
