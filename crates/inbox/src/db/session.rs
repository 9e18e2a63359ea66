//! Runs statements in a transaction that the application may own, through whichever library opened it.

use futures_util::future::BoxFuture;

use super::{Dialect, Syntax, sql};

/// A parameter. Every library can bind these.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    Integer(i64),
    Text(Option<&'a str>),
    Bytes(Option<&'a [u8]>),
}

impl<'a> From<&'a str> for Value<'a> {
    fn from(text: &'a str) -> Self {
        Self::Text(Some(text))
    }
}

impl<'a> From<&'a [u8]> for Value<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::Bytes(Some(bytes))
    }
}

pub trait Session: Send {
    fn syntax(&self) -> Syntax;

    /// Runs a shared statement, and returns its only column, which is text.
    fn fetch<'a>(
        &'a mut self,
        text: &'static str,
        values: &'a [Value<'a>],
    ) -> BoxFuture<'a, sqlx::Result<Vec<String>>>;
}

impl dyn Session + '_ {
    pub(crate) async fn has_rows(&mut self, text: &'static str, values: &[Value<'_>]) -> sqlx::Result<bool> {
        Ok(!self.fetch(text, values).await?.is_empty())
    }
}

pub struct SqlxSession<'c, DB: Dialect>(pub &'c mut DB::Connection);

impl<DB: Dialect> Session for SqlxSession<'_, DB> {
    fn syntax(&self) -> Syntax {
        DB::SYNTAX
    }

    fn fetch<'a>(
        &'a mut self,
        text: &'static str,
        values: &'a [Value<'a>],
    ) -> BoxFuture<'a, sqlx::Result<Vec<String>>> {
        let statement = values.iter().fold(sql::<DB>(text), |statement, value| match *value {
            Value::Integer(number) => statement.bind(number),
            Value::Text(text) => statement.bind(text),
            Value::Bytes(bytes) => statement.bind(bytes),
        });
        Box::pin(statement.fetch_all(&mut *self.0))
    }
}

#[cfg(feature = "sea-orm")]
mod orm {
    use std::sync::Arc;

    use sea_orm::{ConnectionTrait as _, DatabaseTransaction, DbBackend, DbErr, RuntimeErr, Statement};

    use super::{BoxFuture, Session, Syntax, Value};
    use crate::db::statement::cached;

    impl Session for &DatabaseTransaction {
        fn syntax(&self) -> Syntax {
            // SeaORM can name MySQL too, which then refuses the first statement.
            if self.get_database_backend() == DbBackend::Sqlite { Syntax::Sqlite } else { Syntax::Postgres }
        }

        fn fetch<'a>(
            &'a mut self,
            text: &'static str,
            values: &'a [Value<'a>],
        ) -> BoxFuture<'a, sqlx::Result<Vec<String>>> {
            Box::pin(async move {
                let backend = self.get_database_backend();
                let text = cached(text, self.syntax(), qualifier(backend)?);
                let values: Vec<sea_orm::Value> = values
                    .iter()
                    .map(|value| match *value {
                        Value::Integer(number) => number.into(),
                        Value::Text(text) => text.map(str::to_owned).into(),
                        Value::Bytes(bytes) => bytes.map(<[u8]>::to_vec).into(),
                    })
                    .collect();
                let rows = self.query_all_raw(Statement::from_sql_and_values(backend, &*text, values)).await;
                rows.and_then(|rows| rows.iter().map(|row| row.try_get_by_index(0)).collect())
                    .map_err(to_sqlx)
            })
        }
    }

    fn qualifier(backend: DbBackend) -> sqlx::Result<fn(&str) -> String> {
        match backend {
            #[cfg(feature = "postgres")]
            DbBackend::Postgres => Ok(<sqlx::Postgres as crate::db::Dialect>::qualify),
            #[cfg(feature = "sqlite")]
            DbBackend::Sqlite => Ok(<sqlx::Sqlite as crate::db::Dialect>::qualify),
            _ => Err(sqlx::Error::Configuration(
                format!("handstamp was built without support for {backend:?}").into(),
            )),
        }
    }

    fn to_sqlx(error: DbErr) -> sqlx::Error {
        match error {
            DbErr::Query(RuntimeErr::SqlxError(error)) => {
                Arc::try_unwrap(error).unwrap_or_else(|shared| sqlx::Error::AnyDriverError(shared.into()))
            }
            other => sqlx::Error::AnyDriverError(other.into()),
        }
    }
}
