use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use sqlx::Pool;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::checkout::CheckedOutConnection;
use super::claim::{Begin, Reservation};
use super::link::{InboxConnection, JoinedTransaction};
use super::pools::{ConnectionCache, SharedPool, lock};
use super::{HOUSEKEEPING, TransactionStore};
use crate::compact::spawn_boxed;
use crate::db::acquire;
use crate::failure::{Failure, FailureKind};

/// How long after its last use a connection can be reused without a ping.
const MAX_IDLE: Duration = Duration::from_secs(1);
/// The maximum time a connection is cached outside its pool. The pool applies `max_lifetime` and its hooks only to
/// returned connections.
pub(super) const MAX_CHECKOUT: Duration = Duration::from_secs(10);
/// How long a transaction that a commit began waits for its message. It holds that message's key meanwhile.
const MAX_RESERVED: Duration = Duration::from_millis(20);
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// A pool with an optional cache of recently used connections.
///
/// The pool pings a connection on checkout and on return, which costs two round trips per message. A cached connection
/// skips both. If it has died, BEGIN fails before any work is done.
#[derive(Debug)]
pub struct Connections<DB: TransactionStore> {
    pool: Pool<DB>,
    idle: Option<IdleConnections<DB>>,
    /// Whether the cache serves only one call.
    is_brief: bool,
    /// A user takes a permit from either, preferably the first.
    slots: Option<[Arc<Semaphore>; 2]>,
    /// Lets only one of its users wait for a slot at a time.
    turnstile: Option<Arc<Semaphore>>,
    /// The application's transaction, if inbox transactions run inside it. Empty while one does, or once it is lost.
    joined: Option<Arc<Mutex<Option<JoinedTransaction<DB>>>>>,
    /// Set if its user has no handler's slot, and so may cache only a connection that a free slot would have.
    lender: Option<Arc<SharedPool>>,
}

type IdleConnections<DB> = Arc<Mutex<Cache<DB>>>;

#[derive(Debug)]
struct Cache<DB: TransactionStore> {
    /// Least recently used first.
    connections: Vec<(CheckedOutConnection<DB>, Instant)>,
    /// Whether a task is ending the reservations that expire.
    is_watched: bool,
}

impl<DB: TransactionStore> Cache<DB> {
    fn release_idle(&mut self) {
        for (checkout, _) in
            self.connections.extract_if(.., |(checkout, used)| used.elapsed() >= max_idle(checkout))
        {
            return_to_pool(checkout);
        }
    }

    /// Returns when the next reservation expires. Without one, the watching task must end.
    fn watch(&mut self) -> Option<Instant> {
        self.release_idle();
        let oldest = self.connections.iter().find(|(checkout, _)| checkout.reservation.is_some());
        self.is_watched = oldest.is_some();
        oldest.map(|(_, used)| *used + MAX_RESERVED)
    }
}

impl<DB: TransactionStore> ConnectionCache for Mutex<Cache<DB>> {
    fn trim(&self, most: usize) -> usize {
        let idle = &mut lock(self).connections;
        let excess = idle.len().saturating_sub(most);
        for (checkout, _) in idle.drain(..excess) {
            return_to_pool(checkout);
        }
        idle.len()
    }
}

impl<DB: TransactionStore> Clone for Connections<DB> {
    fn clone(&self) -> Self {
        let Self { pool, idle, is_brief, slots, turnstile, joined, lender } = self;
        Self {
            pool: pool.clone(),
            idle: idle.clone(),
            is_brief: *is_brief,
            slots: slots.clone(),
            turnstile: turnstile.clone(),
            joined: joined.clone(),
            lender: lender.clone(),
        }
    }
}

impl<DB: TransactionStore> Connections<DB> {
    /// Wraps a pool without caching connections.
    #[must_use]
    pub fn of(pool: &Pool<DB>) -> Self {
        Self {
            pool: pool.clone(),
            idle: None,
            is_brief: false,
            slots: None,
            turnstile: None,
            joined: None,
            lender: None,
        }
    }

    /// Wraps a pool and caches as many connections as were in use at once. Each stays until [`Self::release_idle`]
    /// finds it idle or it has been out of the pool for too long.
    #[must_use]
    pub fn keeping(pool: &Pool<DB>) -> Self {
        let cache = Cache { connections: Vec::new(), is_watched: false };
        Self { idle: Some(Arc::new(cache.into())), ..Self::of(pool) }
    }

    /// Shares the cache with users that may outnumber the pool. Each holds a slot for as long as it has a connection: their
    /// own one, or else one of `shared`.
    #[must_use]
    pub fn limited(&self, shared: &Arc<Semaphore>) -> Self {
        Self { slots: Some([Arc::new(Semaphore::new(1)), Arc::clone(shared)]), ..self.clone() }
    }

    /// Shares the cache, or creates one, for frequent transactions without a handler. SQLite gains nothing from that.
    #[must_use]
    pub fn borrowed(&self) -> Self {
        if DB::WRITERS == 1 {
            return Self::of(&self.pool);
        }
        let lender = SharedPool::of(&self.pool);
        let cached = if self.has_cache() { self.clone() } else { Self::keeping(&self.pool) };
        if !self.has_cache() {
            lender.add_cache(&cached);
        }
        Self { lender: Some(lender), ..cached }
    }

    /// Returns whether connections stay out of the pool for later messages.
    pub(super) fn has_cache(&self) -> bool {
        self.idle.is_some() && !self.is_brief
    }

    /// Returns the same slots for less urgent work. However many wait at `turnstile`, at most one precedes any other user.
    pub(crate) fn behind(&self, turnstile: &Arc<Semaphore>) -> Self {
        Self { turnstile: Some(Arc::clone(turnstile)), ..self.clone() }
    }

    /// Returns the same slots without the cache, whose connections may have died.
    pub(crate) fn uncached(&self) -> Self {
        Self { idle: None, ..self.clone() }
    }

    /// Runs inbox transactions as savepoints in `transaction`.
    pub(crate) fn joining(pool: &Pool<DB>, transaction: sqlx::Transaction<'static, DB>) -> Self {
        Self {
            joined: Some(Arc::new(Mutex::new(Some(JoinedTransaction::new(transaction))))),
            ..Self::of(pool)
        }
    }

    pub(crate) fn is_joined(&self) -> bool {
        self.joined.is_some()
    }

    /// Returns the options of a transaction without a handler. A savepoint cannot choose its isolation level.
    pub(crate) fn housekeeping(&self) -> Begin {
        let own = Begin::from(HOUSEKEEPING);
        Begin { isolation: own.isolation.filter(|_| !self.is_joined()), ..own }
    }

    /// Returns the transaction that was passed to [`Self::joining`].
    pub(crate) fn leave(self) -> Result<sqlx::Transaction<'static, DB>, Failure> {
        self.take_joined().map(JoinedTransaction::into_inner)
    }

    fn take_joined(&self) -> Result<JoinedTransaction<DB>, Failure> {
        let joined =
            self.joined.as_ref().and_then(|slot| slot.lock().unwrap_or_else(PoisonError::into_inner).take());
        joined.ok_or_else(|| {
            Failure::new(FailureKind::Environment, "the application's transaction was rolled back")
        })
    }

    /// Returns what the next inbox transaction runs on: preferably the connection that is reserved for its message.
    pub(crate) async fn link(&self, message: Option<Reservation>) -> Result<InboxConnection<DB>, Failure> {
        if self.is_joined() {
            self.take_joined().map(InboxConnection::Joined)
        } else if let Some(checkout) = message.and_then(|message| self.take_reserved(message)) {
            Ok(InboxConnection::Pooled(checkout))
        } else {
            self.acquire().await.map(InboxConnection::Pooled)
        }
    }

    /// Takes back a link whose inbox transaction has ended cleanly.
    pub(crate) fn unlink(&self, link: InboxConnection<DB>) {
        match (link, &self.joined) {
            (InboxConnection::Pooled(checkout), _) => self.give_back(checkout),
            (InboxConnection::Joined(joined), Some(slot)) => {
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(joined);
            }
            (InboxConnection::Joined(_), None) => {}
        }
    }

    pub fn pool(&self) -> &Pool<DB> {
        &self.pool
    }

    pub async fn acquire(&self) -> Result<CheckedOutConnection<DB>, Failure> {
        let slot = self.slot().await;
        let mut checkout = self.take().await?;
        checkout.slot = slot;
        Ok(checkout)
    }

    async fn slot(&self) -> Option<OwnedSemaphorePermit> {
        let [own, shared] = self.slots.clone()?;
        let _first = OptionFuture::from(self.turnstile.as_deref().map(Semaphore::acquire)).await;
        tokio::select! {
            biased;
            slot = own.acquire_owned() => slot.ok(),
            slot = shared.acquire_owned() => slot.ok(),
        }
    }

    async fn take(&self) -> Result<CheckedOutConnection<DB>, Failure> {
        match self.take_cached() {
            Some(checkout) => Ok(checkout),
            None => acquire(&self.pool).await.map(CheckedOutConnection::of),
        }
    }

    fn take_reserved(&self, message: Reservation) -> Option<CheckedOutConnection<DB>> {
        let (mut checkout, _) = self.take_last(Some(message))?;
        checkout.reservation = None;
        Some(checkout)
    }

    fn take_last(&self, reservation: Option<Reservation>) -> Option<(CheckedOutConnection<DB>, Instant)> {
        let idle = &mut lock(self.idle.as_ref()?).connections;
        let index = idle.iter().rposition(|(checkout, _)| checkout.reservation == reservation)?;
        Some(idle.remove(index))
    }

    /// Takes the free connection that was used last, unless it has been idle for too long.
    pub(crate) fn take_cached(&self) -> Option<CheckedOutConnection<DB>> {
        let (mut checkout, used) = self.take_last(None)?;
        if used.elapsed() < MAX_IDLE {
            checkout.chained_since = Instant::now();
            return Some(checkout);
        }
        return_to_pool(checkout);
        None
    }

    /// Returns a healthy connection to the cache or the pool.
    pub fn give_back(&self, mut checkout: CheckedOutConnection<DB>) {
        // The slot's next holder must find this connection.
        let _slot = checkout.slot.take();
        match &self.idle {
            Some(idle)
                if checkout.age() < MAX_CHECKOUT && checkout.reservation != Some(Reservation::CANCELLED) =>
            {
                let (is_reserved, mut cache) = (checkout.reservation.is_some(), lock(idle));
                cache.connections.push((checkout, Instant::now()));
                let needs_watch = is_reserved && !std::mem::replace(&mut cache.is_watched, true);
                drop(cache);
                // A worker calls `release_idle` too rarely for a reservation, and a borrower may have no worker.
                if needs_watch {
                    spawn_boxed(end_reservations(Arc::downgrade(idle)));
                }
                if self.lender.is_some() {
                    let idle = Arc::downgrade(idle);
                    spawn_boxed(sleep(MAX_IDLE).map(move |()| idle.upgrade().iter().for_each(release_idle)));
                }
                self.lender.iter().for_each(|lender| lender.trim_to_free_slots());
            }
            _ => return_to_pool(checkout),
        }
    }

    /// Creates a cache with one connection, so that the next transaction does not wait for the pool.
    pub async fn prepare(pool: &Pool<DB>) -> Result<Self, Failure> {
        let this = Self { is_brief: true, ..Self::keeping(pool) };
        let checkout = CheckedOutConnection::of(acquire(pool).await?);
        this.give_back(checkout);
        Ok(this)
    }

    /// Returns all cached connections to the pool.
    pub fn release(&self) {
        if let Some(idle) = &self.idle {
            idle.trim(0);
        }
    }

    pub(super) fn cache(&self) -> Option<Weak<dyn ConnectionCache>> {
        self.idle.as_ref().map(|idle| Arc::downgrade(idle) as _)
    }

    /// Returns the cached connections that were not used recently to the pool.
    pub fn release_idle(&self) {
        self.idle.iter().for_each(release_idle);
    }
}

fn max_idle<DB: TransactionStore>(checkout: &CheckedOutConnection<DB>) -> Duration {
    if checkout.reservation.is_some() { MAX_RESERVED } else { MAX_IDLE }
}

fn release_idle<DB: TransactionStore>(idle: &IdleConnections<DB>) {
    lock(idle).release_idle();
}

/// Rolls back the reservations that expire, for as long as there are any.
async fn end_reservations<DB: TransactionStore>(cache: Weak<Mutex<Cache<DB>>>) {
    let mut next = Some(Instant::now() + MAX_RESERVED);
    while let Some(expiry) = next {
        sleep_until(expiry).await;
        next = cache.upgrade().and_then(|cache| lock(&cache).watch());
    }
}

/// Returns a connection to the pool, with a timeout. The pool pings it first without one, so a half-open connection
/// would leak its permit (launchbadge/sqlx#4349).
fn return_to_pool<DB: TransactionStore>(checkout: CheckedOutConnection<DB>) {
    let (is_reserved, mut connection) = (checkout.reservation.is_some(), checkout.into_inner());
    let returning = timeout(RETURN_TIMEOUT, async move {
        // If the release fails, dropping the connection closes it.
        if DB::release(&mut connection, is_reserved).await.is_ok() {
            connection.return_to_pool().await;
        }
    });
    spawn_boxed(returning.map(drop));
}
