use std::ops::{Deref, DerefMut};
use std::time::Duration;

use sqlx::pool::PoolConnection;
use sqlx::{Database, Pool};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::TransactionStore;

/// A pooled connection with its checkout time and cached settings.
#[derive(Debug)]
pub struct CheckedOutConnection<DB: TransactionStore> {
    connection: PoolConnection<DB>,
    taken: Instant,
    session: DB::SessionCache,
    /// Held while it is in use, if its user is [limited](crate::transaction::Connections::limited).
    pub(super) slot: Option<OwnedSemaphorePermit>,
}

impl<DB: TransactionStore> CheckedOutConnection<DB> {
    pub(crate) fn of(connection: PoolConnection<DB>) -> Self {
        Self { connection, taken: Instant::now(), session: DB::SessionCache::default(), slot: None }
    }

    pub(crate) fn age(&self) -> Duration {
        self.taken.elapsed()
    }

    pub(crate) fn parts(&mut self) -> (&mut DB::Connection, &mut DB::SessionCache) {
        (&mut self.connection, &mut self.session)
    }

    pub(crate) fn into_inner(self) -> PoolConnection<DB> {
        self.connection
    }
}

impl<DB: TransactionStore> Deref for CheckedOutConnection<DB> {
    type Target = PoolConnection<DB>;

    fn deref(&self) -> &PoolConnection<DB> {
        &self.connection
    }
}

impl<DB: TransactionStore> DerefMut for CheckedOutConnection<DB> {
    fn deref_mut(&mut self) -> &mut PoolConnection<DB> {
        &mut self.connection
    }
}

/// Returns whether the pool has no idle connection, and may open none.
pub(super) fn is_full<DB: Database>(pool: &Pool<DB>) -> bool {
    pool.num_idle() == 0 && pool.size() >= pool.options().get_max_connections()
}
