//! The connection for a worker's periodic statements. The pool would ping it before and after each one.

use std::sync::Arc;
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::timeout;

use super::checkout::CheckedOutConnection;
use super::checkout::is_full;
use super::connections::MAX_CHECKOUT;
use super::{Connections, TransactionStore};
use crate::failure::Failure;

/// How long a statement waits for another before it uses the pool, so that a slow one delays no others.
const WAIT_TIMEOUT: Duration = Duration::from_millis(100);

/// A connection that the poller keeps between polls, while the pool has another to give.
pub struct SharedConnection<DB: TransactionStore> {
    home: Connections<DB>,
    kept: Arc<Mutex<Option<CheckedOutConnection<DB>>>>,
}

/// One use of a [`SharedConnection`], outside any transaction.
pub(crate) struct SharedGuard<'a, DB: TransactionStore> {
    home: &'a Connections<DB>,
    connection: CheckedOutConnection<DB>,
    /// Where the connection is kept afterwards.
    slot: Option<MutexGuard<'a, Option<CheckedOutConnection<DB>>>>,
}

impl<DB: TransactionStore> Clone for SharedConnection<DB> {
    fn clone(&self) -> Self {
        Self { home: self.home.clone(), kept: Arc::clone(&self.kept) }
    }
}

impl<DB: TransactionStore> SharedConnection<DB> {
    #[must_use]
    pub fn new(pool: &Pool<DB>) -> Self {
        Self { home: Connections::of(pool), kept: Arc::default() }
    }

    #[must_use]
    pub fn pool(&self) -> &Pool<DB> {
        self.home.pool()
    }

    /// Borrows the kept connection, or else one from the pool.
    pub(crate) async fn borrow(&self) -> Result<SharedGuard<'_, DB>, Failure> {
        self.acquire(false).await
    }

    /// Like [`Self::borrow`], but keeps a new connection too. The caller must return soon, or call [`Self::release`].
    pub(crate) async fn keep(&self) -> Result<SharedGuard<'_, DB>, Failure> {
        self.acquire(DB::WRITERS > 1).await
    }

    pub async fn release(&self) {
        if let Some(connection) =
            timeout(WAIT_TIMEOUT, self.kept.lock()).await.ok().and_then(|mut kept| kept.take())
        {
            self.home.give_back(connection);
        }
    }

    async fn acquire(&self, keeps: bool) -> Result<SharedGuard<'_, DB>, Failure> {
        let mut slot =
            timeout(WAIT_TIMEOUT, self.kept.lock()).await.ok().filter(|slot| keeps || slot.is_some());
        // Only the poller replaces an old connection, so that the others do not find none.
        if let Some(old) =
            slot.as_mut().and_then(|slot| slot.take_if(|kept| keeps && kept.age() >= MAX_CHECKOUT))
        {
            self.home.give_back(old);
        }
        let connection = match slot.as_mut().and_then(|slot| slot.take()) {
            Some(connection) => connection,
            None => self.home.acquire().await?,
        };
        Ok(SharedGuard { home: &self.home, connection, slot })
    }
}

impl<DB: TransactionStore> SharedGuard<'_, DB> {
    pub(crate) fn connection(&mut self) -> &mut DB::Connection {
        &mut self.connection
    }

    /// Ends the use, and passes on its result. Unlike a drop, this frees the pool slot of a connection that has gone silent.
    pub(crate) fn finish<T>(self, result: Result<T, Failure>) -> Result<T, Failure> {
        let pool = self.home.pool();
        match self.slot {
            Some(mut slot) if result.is_ok() && !is_full(pool) && !pool.is_closed() => {
                *slot = Some(self.connection);
            }
            _ => self.home.give_back(self.connection),
        }
        result
    }
}
