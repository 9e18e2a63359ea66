use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sqlx::Pool;
use sqlx::pool::PoolConnection;
use tokio::time::{Instant, timeout};

use super::Store;
use super::checkout::{CheckedOutConnection, acquire};
use crate::failure::Failure;

/// How long after its last use a connection can be reused without a ping.
const FRESH: Duration = Duration::from_secs(1);
/// The maximum time a connection is cached outside its pool. The pool applies `max_lifetime` and its hooks only to
/// returned connections.
const KEPT: Duration = Duration::from_secs(10);
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// A pool with an optional cache of recently used connections.
///
/// The pool pings a connection on checkout and on return, which costs two round trips per message. A cached connection
/// skips both. If it has died, BEGIN fails before any work is done.
#[derive(Debug)]
pub struct Connections<DB: Store> {
    pool: Pool<DB>,
    kept: Option<IdleConnections<DB>>,
}

/// The cached connections, least recently used first.
type IdleConnections<DB> = Arc<Mutex<Vec<(CheckedOutConnection<DB>, Instant)>>>;

impl<DB: Store> Clone for Connections<DB> {
    fn clone(&self) -> Self {
        Self { pool: self.pool.clone(), kept: self.kept.clone() }
    }
}

impl<DB: Store> Connections<DB> {
    /// Wraps a pool without caching connections.
    #[must_use]
    pub fn of(pool: &Pool<DB>) -> Self {
        Self { pool: pool.clone(), kept: None }
    }

    /// Wraps a pool and caches as many connections as were in use at once. Each stays until [`Self::release_idle`]
    /// finds it idle or it has been out of the pool for too long.
    #[must_use]
    pub fn keeping(pool: &Pool<DB>) -> Self {
        Self { pool: pool.clone(), kept: Some(Arc::default()) }
    }

    pub fn pool(&self) -> &Pool<DB> {
        &self.pool
    }

    pub async fn acquire(&self) -> Result<CheckedOutConnection<DB>, Failure> {
        if let Some(kept) = &self.kept {
            let last = kept.lock().unwrap_or_else(PoisonError::into_inner).pop();
            match last {
                Some((checkout, used)) if used.elapsed() < FRESH => return Ok(checkout),
                Some((checkout, _)) => return_to_pool(checkout.into_inner()),
                None => {}
            }
        }
        Ok(CheckedOutConnection::of(acquire(&self.pool).await?))
    }

    /// Returns a healthy connection to the cache or the pool.
    pub fn give_back(&self, checkout: CheckedOutConnection<DB>) {
        match &self.kept {
            Some(kept) if checkout.age() < KEPT => {
                kept.lock().unwrap_or_else(PoisonError::into_inner).push((checkout, Instant::now()));
            }
            _ => return_to_pool(checkout.into_inner()),
        }
    }

    /// Creates a cache with one connection, so that the next transaction does not wait for the pool.
    pub async fn prepare(pool: &Pool<DB>) -> Result<Self, Failure> {
        let this = Self::keeping(pool);
        let checkout = CheckedOutConnection::of(acquire(pool).await?);
        this.give_back(checkout);
        Ok(this)
    }

    /// Returns all cached connections to the pool.
    pub fn release(&self) {
        let Some(kept) = &self.kept else { return };
        for (checkout, _) in kept.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            return_to_pool(checkout.into_inner());
        }
    }

    /// Returns the cached connections that were not used recently to the pool.
    pub fn release_idle(&self) {
        let Some(kept) = &self.kept else { return };
        let mut kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
        // The most recently used connections are last.
        let idle = kept.iter().take_while(|(_, used)| used.elapsed() >= FRESH).count();
        for (checkout, _) in kept.drain(..idle) {
            return_to_pool(checkout.into_inner());
        }
    }
}

/// Returns a connection to the pool, with a timeout. The pool pings it first without one, so a half-open connection
/// would leak its permit (launchbadge/sqlx#4349).
fn return_to_pool<DB: Store>(mut connection: PoolConnection<DB>) {
    tokio::spawn(timeout(RETURN_TIMEOUT, async move {
        // If the release fails, dropping the connection closes it.
        if DB::release(&mut connection).await.is_ok() {
            connection.return_to_pool().await;
        }
    }));
}
