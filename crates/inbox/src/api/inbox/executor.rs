//! Lets sqlx queries take an inbox in place of its connection.
//!
//! sqlx's `macros` adds the required method `describe` to `Executor`, and no `cfg` can see another crate's features. So this
//! module has to enable `macros`. That would break a program's own executors, which is why it is not a default.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use sqlx::{Database, Either, Execute, Executor, SqlStr};
use sqlx_core::describe::Describe;

use crate::api::Inbox;

// One generic impl would send the compiler in circles when it infers the `C` of a bound `&mut C: Executor`.
macro_rules! impl_executor {
    ($database:ty) => {
        impl<'c> Executor<'c> for &'c mut Inbox<$database> {
            type Database = $database;

            fn fetch_many<'e, 'q: 'e, E>(
                self,
                query: E,
            ) -> BoxStream<
                'e,
                sqlx::Result<Either<<$database as Database>::QueryResult, <$database as Database>::Row>>,
            >
            where
                'c: 'e,
                E: 'q + Execute<'q, $database>,
            {
                self.transaction.connection().fetch_many(query)
            }

            fn fetch_optional<'e, 'q: 'e, E>(
                self,
                query: E,
            ) -> BoxFuture<'e, sqlx::Result<Option<<$database as Database>::Row>>>
            where
                'c: 'e,
                E: 'q + Execute<'q, $database>,
            {
                self.transaction.connection().fetch_optional(query)
            }

            fn prepare_with<'e>(
                self,
                sql: SqlStr,
                parameters: &'e [<$database as Database>::TypeInfo],
            ) -> BoxFuture<'e, sqlx::Result<<$database as Database>::Statement>>
            where
                'c: 'e,
            {
                self.transaction.connection().prepare_with(sql, parameters)
            }

            fn describe<'e>(self, sql: SqlStr) -> BoxFuture<'e, sqlx::Result<Describe<$database>>>
            where
                'c: 'e,
            {
                self.transaction.connection().describe(sql)
            }
        }
    };
}

#[cfg(feature = "postgres")]
impl_executor!(sqlx::Postgres);
#[cfg(feature = "sqlite")]
impl_executor!(sqlx::Sqlite);
