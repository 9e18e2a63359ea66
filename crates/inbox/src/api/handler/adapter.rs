//! Connection arguments that borrow the inbox transaction, and so exist only during one handler call.

use futures_util::future::BoxFuture;
use sqlx::{Connection as _, Database, Transaction};

use crate::api::Access;
use crate::transaction::nesting;
use handstamp_core::error::BoxError;

/// The attribute recognises these types by name, and wraps the handler call in `open` and `close`.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a transaction that an idempotent handler can write through",
    label = "expected `sqlx::Transaction<'_, DB>` or `handstamp::SeaOrmConnection<'_, DB>`"
)]
pub trait Adapter<'c>: Sized + Send {
    type Access: Access;

    fn open(access: &'c mut Self::Access) -> BoxFuture<'c, sqlx::Result<Self>>;

    /// Runs after the handler has succeeded.
    fn close(self) -> BoxFuture<'c, sqlx::Result<()>>;
}

#[doc(hidden)]
pub type Savepoint<'c, A> = Transaction<'c, <A as Access>::Database>;

/// sqlx can express an open transaction only as a savepoint.
impl<'c, DB: Database<Connection: Access>> Adapter<'c> for Transaction<'c, DB> {
    type Access = DB::Connection;

    fn open(connection: &'c mut DB::Connection) -> BoxFuture<'c, sqlx::Result<Self>> {
        Box::pin(connection.begin())
    }

    fn close(self) -> BoxFuture<'c, sqlx::Result<()>> {
        Box::pin(release(self))
    }
}

/// Releases a savepoint whose calls have succeeded.
pub(crate) async fn release<DB: Database>(savepoint: Transaction<'_, DB>) -> sqlx::Result<()> {
    // Dropping a pending `begin()` rolls back this savepoint too, and `commit` would end the inbox transaction.
    if nesting::depth::<DB>(&savepoint) < 2 {
        let text = "the handler cancelled a pending `begin()`, which rolled back its earlier writes";
        return Err(sqlx::Error::InvalidArgument(text.to_owned()));
    }
    savepoint.commit().await
}

/// Converts the result of a handler that takes an adapter.
#[doc(hidden)]
pub fn boxed(result: Result<(), impl Into<BoxError>>) -> Result<(), BoxError> {
    result.map_err(Into::into)
}
