use super::effects::EffectsStore;
use super::{Inbox, Store};

/// The type of a handler's `&mut` argument, through which it writes inside its inbox transaction.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a connection that an idempotent handler can write through",
    label = "expected `PgConnection`, `SqliteConnection`, `Inbox<…>` or, in a plain `fn`, `Effects`",
    note = "writes must commit with the message's key, so a handler takes the connection that holds \
            its inbox transaction; a pool would use another connection",
    note = "with SeaORM, take `&SeaOrmConnection<'_, DB>`",
    note = "to send mail or make an HTTP call, use `effect = lease(…)` and an async handler with `fx: &mut Effects` \
            instead, because a rollback would repeat the call"
)]
pub trait Access: Send {
    /// The database it writes to.
    type Database: Store;

    /// Whether this type only records statements, which run after the handler returns.
    #[doc(hidden)]
    const RECORDS: bool = false;

    /// Whether a handler can publish through it ([`Inbox::publish`]).
    #[doc(hidden)]
    const PUBLISHES: bool = false;

    /// Borrows the argument from the open transaction.
    fn of(inbox: &mut Inbox<Self::Database>) -> &mut Self;

    /// Borrows the argument before a transaction exists. Returns `None` unless this type only records statements.
    #[doc(hidden)]
    #[must_use]
    fn recording(_: &mut <Self::Database as EffectsStore>::Effects) -> Option<&mut Self> {
        None
    }
}

#[cfg(feature = "postgres")]
impl Access for sqlx::PgConnection {
    type Database = sqlx::Postgres;

    fn of(inbox: &mut Inbox<sqlx::Postgres>) -> &mut Self {
        inbox
    }
}

#[cfg(feature = "sqlite")]
impl Access for sqlx::SqliteConnection {
    type Database = sqlx::Sqlite;

    fn of(inbox: &mut Inbox<sqlx::Sqlite>) -> &mut Self {
        inbox
    }
}

impl<DB: Store> Access for Inbox<DB> {
    type Database = DB;

    const PUBLISHES: bool = true;

    fn of(inbox: &mut Inbox<DB>) -> &mut Self {
        inbox
    }
}
