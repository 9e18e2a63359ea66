use std::ops::{Deref, DerefMut};
use std::time::Duration;

use sqlx::pool::PoolConnection;
use sqlx::{Database, Pool};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::TransactionStore;
use super::claim::Reservation;
use handstamp_flow::MAX_CHAIN;

/// A pooled connection with its checkout time and cached settings.
#[derive(Debug)]
pub struct CheckedOutConnection<DB: TransactionStore> {
    connection: PoolConnection<DB>,
    taken: Instant,
    session: DB::SessionCache,
    /// Held while it is in use, if its user is [limited](crate::transaction::Connections::limited).
    pub(super) slot: Option<OwnedSemaphorePermit>,
    /// Set while it is cached inside a transaction.
    pub(super) reservation: Option<Reservation>,
    /// When it was last outside a transaction.
    pub(super) chained_since: Instant,
}

impl<DB: TransactionStore> CheckedOutConnection<DB> {
    pub(crate) fn of(connection: PoolConnection<DB>) -> Self {
        let (taken, session) = (Instant::now(), DB::SessionCache::default());
        Self { connection, taken, session, slot: None, reservation: None, chained_since: taken }
    }

    pub(super) fn may_chain(&self) -> bool {
        let limit = Duration::from(MAX_CHAIN);
        self.chained_since.elapsed() < limit && self.age() + limit < super::connections::MAX_CHECKOUT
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
