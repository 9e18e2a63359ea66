//! What an inbox transaction runs on: a pooled connection, or a savepoint in the application's transaction.

use std::ops::{Deref, DerefMut};

use super::TransactionStore;
use super::checkout::CheckedOutConnection;
use super::nesting;

#[derive(Debug)]
pub enum InboxConnection<DB: TransactionStore> {
    Pooled(CheckedOutConnection<DB>),
    Joined(JoinedTransaction<DB>),
}

/// The application's transaction. Dropping it rolls back all of it.
#[derive(Debug)]
pub struct JoinedTransaction<DB: TransactionStore>(Option<sqlx::Transaction<'static, DB>>);

const PRESENT: &str = "only `into_inner` takes the transaction";

impl<DB: TransactionStore> JoinedTransaction<DB> {
    pub(crate) fn new(transaction: sqlx::Transaction<'static, DB>) -> Self {
        Self(Some(transaction))
    }

    pub(crate) fn into_inner(mut self) -> sqlx::Transaction<'static, DB> {
        self.0.take().expect(PRESENT)
    }
}

impl<DB: TransactionStore> Drop for JoinedTransaction<DB> {
    /// sqlx rolls back only one level, and would pool an open transaction if a handler has leaked a nested one.
    fn drop(&mut self) {
        let Some(transaction) = &mut self.0 else { return };
        for _ in 1..nesting::depth::<DB>(transaction) {
            nesting::start_rollback::<DB>(transaction);
        }
    }
}

impl<DB: TransactionStore> From<CheckedOutConnection<DB>> for InboxConnection<DB> {
    fn from(connection: CheckedOutConnection<DB>) -> Self {
        Self::Pooled(connection)
    }
}

impl<DB: TransactionStore> Deref for InboxConnection<DB> {
    type Target = DB::Connection;

    fn deref(&self) -> &DB::Connection {
        match self {
            Self::Pooled(connection) => connection,
            Self::Joined(joined) => joined.0.as_ref().expect(PRESENT),
        }
    }
}

impl<DB: TransactionStore> DerefMut for InboxConnection<DB> {
    fn deref_mut(&mut self) -> &mut DB::Connection {
        match self {
            Self::Pooled(connection) => connection,
            Self::Joined(joined) => joined.0.as_mut().expect(PRESENT),
        }
    }
}
