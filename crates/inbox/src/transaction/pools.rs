//! What a process shares about each pool that it uses: the slots for handlers, and the means to wake other processes.
//!
//! A handler may also read through the pool, which needs a second connection. So the handlers of workers and direct calls
//! together leave one connection free. Direct calls have no other limit, and leave a quarter to the application.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::checkout::is_full;
use super::{Connections, TransactionStore};
use crate::failure::Failure;

static POOLS: Mutex<Vec<Weak<SharedPool>>> = Mutex::new(Vec::new());

tokio::task_local! {
    static CURRENT: CurrentPool;
}

/// The pool that a task's transaction is from, which the transaction itself does not reveal.
struct CurrentPool {
    pool: Arc<SharedPool>,
    has_slot: bool,
}

/// The state that all users of one pool share.
pub struct SharedPool {
    /// The pool's address in memory, which `pool` keeps from being reused.
    id: usize,
    pool: AssertUnwindSafe<Box<dyn AnyPool>>,
    acquire_timeout: Duration,
    handlers: Arc<Semaphore>,
    direct_calls: Arc<Semaphore>,
    /// The connections that workers keep between their transactions.
    caches: Mutex<Vec<Weak<dyn ConnectionCache>>>,
    /// Lets notifications use one connection at a time.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code, reason = "only PostgreSQL notifies"))]
    notifier: Semaphore,
}

/// Idle connections outside their pool.
pub(super) trait ConnectionCache: Send + Sync {
    /// Returns all but this many to the pool, and tells how many are left.
    fn trim(&self, most: usize) -> usize;
}

/// Erases a pool's database.
trait AnyPool: std::any::Any + Send + Sync {
    fn is_full(&self) -> bool;
}

impl<DB: TransactionStore> AnyPool for Pool<DB> {
    fn is_full(&self) -> bool {
        is_full(self)
    }
}

impl SharedPool {
    #[must_use]
    pub fn of<DB: TransactionStore>(pool: &Pool<DB>) -> Arc<Self> {
        let (id, mut pools) = (std::ptr::from_ref(pool.options()).addr(), lock(&POOLS));
        if let Some(known) = pools.iter().filter_map(Weak::upgrade).find(|known| known.id == id) {
            return known;
        }
        let connections = usize::try_from(pool.options().get_max_connections()).unwrap_or(usize::MAX);
        let slots = |free: usize| Arc::new(Semaphore::new(connections.saturating_sub(free).max(1)));
        let this = Arc::new(Self {
            id,
            pool: AssertUnwindSafe(Box::new(pool.clone())),
            acquire_timeout: pool.options().get_acquire_timeout(),
            handlers: slots(1),
            direct_calls: slots(connections.div_ceil(4)),
            caches: Mutex::default(),
            notifier: Semaphore::new(1),
        });
        pools.retain(|other| other.strong_count() > 0);
        pools.push(Arc::downgrade(&this));
        this
    }

    /// Runs work whose transaction is from this pool.
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(CurrentPool { pool: self, has_slot: false }, work)
    }

    /// Returns the pool of the calling task's transaction, if it is known.
    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(|current| Arc::clone(&current.pool)).ok()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.pool.is_full()
    }

    /// Counts a worker's cached connections against the slots.
    pub fn add_cache<DB: TransactionStore>(&self, connections: &Connections<DB>) {
        let mut caches = lock(&self.caches);
        caches.retain(|cache| cache.strong_count() > 0);
        caches.extend(connections.cache());
    }

    pub(super) fn trim_to_free_slots(&self) {
        self.trim_caches(self.handlers.available_permits(), None);
    }

    /// Leaves `most` cached connections, and one more in `own`.
    fn trim_caches(&self, mut most: usize, own: Option<&Weak<dyn ConnectionCache>>) {
        for cache in lock(&self.caches).iter().filter_map(Weak::upgrade) {
            let extra = usize::from(own.is_some_and(|own| own.ptr_eq(&Arc::downgrade(&cache))));
            most -= cache.trim(most + extra).saturating_sub(extra);
        }
    }

    /// Returns the pool for sending a notification, unless it is full or another notification is using it.
    #[cfg(feature = "postgres")]
    pub(crate) fn for_notification(&self) -> Option<(&sqlx::PgPool, tokio::sync::SemaphorePermit<'_>)> {
        let pool: &dyn std::any::Any = &**self.pool;
        pool.downcast_ref().zip(self.notifier.try_acquire().ok()).filter(|_| !self.is_full())
    }
}

impl fmt::Debug for SharedPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedPool").finish_non_exhaustive()
    }
}

/// The right to hold a connection while a handler runs.
pub(crate) struct HandlerSlot {
    pool: Arc<SharedPool>,
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl HandlerSlot {
    /// Waits for a slot. A call that a handler makes in its own task shares its slot, or it would wait for itself.
    pub(crate) async fn acquire<DB: TransactionStore>(
        connections: &Connections<DB>,
        is_direct: bool,
    ) -> Result<Self, Failure> {
        let pool = SharedPool::of(connections.pool());
        let is_nested = CURRENT.try_with(|current| current.has_slot && current.pool.id == pool.id);
        if connections.is_joined() || is_nested.unwrap_or(false) {
            return Ok(Self { pool, _permits: [None, None] });
        }
        let permits = async {
            let direct =
                if is_direct { Arc::clone(&pool.direct_calls).acquire_owned().await.ok() } else { None };
            [direct, Arc::clone(&pool.handlers).acquire_owned().await.ok()]
        };
        let permits = timeout(pool.acquire_timeout, permits).await.map_err(|_| {
            let step =
                "waiting for a connection, because other handlers use all that `max_connections` allows them";
            Failure::environment(step, sqlx::Error::PoolTimedOut)
        })?;
        // A worker's transaction is about to take its connection from the cache.
        pool.trim_caches(pool.handlers.available_permits(), connections.cache().as_ref());
        Ok(Self { pool, _permits: permits })
    }

    /// Runs the work that this slot is for.
    pub(crate) fn scope<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(CurrentPool { pool: Arc::clone(&self.pool), has_slot: true }, work)
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
