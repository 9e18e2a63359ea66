//! The application's transactions, which `Outbox` writes to.

use crate::api::Store;
use crate::db::{Session, SqlxSession};

/// A connection or transaction that the application owns.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an sqlx transaction or connection",
    label = "pass `&mut transaction`, from `pool.begin()`",
    note = "a pool would write outside your transaction; a handler that takes `Inbox` has its own `publish` and `submit`"
)]
pub trait AsConnection: Send {
    /// Its database.
    type Database: Store;

    /// Returns the connection.
    fn as_connection(&mut self) -> &mut <Self::Database as sqlx::Database>::Connection;
}

impl<DB: Store> AsConnection for sqlx::Transaction<'_, DB> {
    type Database = DB;

    fn as_connection(&mut self) -> &mut DB::Connection {
        self
    }
}

#[cfg(feature = "postgres")]
impl AsConnection for sqlx::PgConnection {
    type Database = sqlx::Postgres;

    fn as_connection(&mut self) -> &mut Self {
        self
    }
}

#[cfg(feature = "sqlite")]
impl AsConnection for sqlx::SqliteConnection {
    type Database = sqlx::Sqlite;

    fn as_connection(&mut self) -> &mut Self {
        self
    }
}

/// A transaction that `Outbox` can write to: any [`AsConnection`] or, with the feature `sea-orm`, SeaORM's
/// `DatabaseTransaction`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a transaction that the outbox can write to",
    label = "pass `&mut` and the transaction that holds your other writes",
    note = "that is sqlx's `Transaction` or, with handstamp's feature `sea-orm`, SeaORM's `DatabaseTransaction`; a pool \
            or a second transaction would commit separately",
    note = "in a handler, call `publish`, `submit` or `schedule` on its `Inbox`, `Effects` or `SeaOrmConnection`"
)]
pub trait AsTransaction: Send {
    #[doc(hidden)]
    fn session(&mut self) -> Box<dyn Session + '_>;
}

#[diagnostic::do_not_recommend]
impl<C: AsConnection> AsTransaction for C {
    fn session(&mut self) -> Box<dyn Session + '_> {
        Box::new(SqlxSession::<C::Database>(self.as_connection()))
    }
}

#[cfg(feature = "sea-orm")]
#[diagnostic::do_not_recommend]
impl AsTransaction for sea_orm::DatabaseTransaction {
    fn session(&mut self) -> Box<dyn Session + '_> {
        Box::new(&*self)
    }
}

/// For the callback of `TransactionTrait::transaction`, which only borrows it.
#[cfg(feature = "sea-orm")]
#[diagnostic::do_not_recommend]
impl AsTransaction for &sea_orm::DatabaseTransaction {
    fn session(&mut self) -> Box<dyn Session + '_> {
        Box::new(*self)
    }
}
