use std::borrow::Cow;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use sqlx::Pool;

use super::Tracking;
use super::guard::{Guard, GuardFailure, Guarded};
use crate::db::{ConsumerId, Dialect};
use handstamp_flow::waiting::UnitLocks;
use handstamp_flow::{ClaimStatus, ClaimedRow, Fingerprint, Place};

/// Selects the rows of final answers, as the index `dead_letters_final` does. The routine `claim_one` has a copy.
pub(crate) const IS_FINAL: &str =
    "(outcome = 'dropped' OR closed_at IS NULL AND reason IN ('rejected', 'resent'))";

/// The isolation level of a handler's transactions on PostgreSQL. SQLite is always serializable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Isolation {
    /// `READ COMMITTED`.
    ReadCommitted,
    /// `REPEATABLE READ`.
    RepeatableRead,
    /// `SERIALIZABLE`.
    Serializable,
}

/// Options for opening a transaction.
#[derive(Clone, Copy, Debug)]
pub struct Begin {
    /// The handler's timeout.
    pub limit: Duration,
    /// The isolation level, or `None` for the database's default.
    pub isolation: Option<Isolation>,
    /// The consumer whose other processes should see that this one has fallen back to single messages.
    pub signals_fallback: Option<&'static str>,
    /// What the transaction does first.
    pub opening: Opening,
}

/// The first statements of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    Other,
    /// A search, which needs the settings of `prepare_search`.
    Search,
    /// A claim that is not [single](ClaimRequest::is_single).
    Claim,
    /// A single claim, perhaps after a lock.
    SingleClaim,
    /// A single claim that BEGIN can wait for, and that the previous COMMIT may already have made.
    CombinedClaim,
}

#[cfg(feature = "postgres")]
impl Opening {
    pub(crate) fn is_claim(self) -> bool {
        !matches!(self, Self::Other | Self::Search)
    }
}

/// Names the event for which a cached connection has begun a transaction. It only selects the connection. The claim is used
/// if the whole request is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation(u64);

impl Reservation {
    /// Its transaction is rolled back at once.
    pub(crate) const CANCELLED: Self = Self(0);

    pub(crate) fn of(consumer: &str, key: &[u8]) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::new().hash_one((consumer, key)))
    }
}

/// Creates the options for a transaction without a handler, from its statement timeout.
impl From<Duration> for Begin {
    fn from(limit: Duration) -> Self {
        Self {
            limit,
            isolation: Some(Isolation::ReadCommitted),
            signals_fallback: None,
            opening: Opening::Other,
        }
    }
}

/// A request to claim the keys of a batch's messages.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct ClaimRequest<'a> {
    pub consumer: &'a str,
    /// The consumer's key definition. It is part of the lookup, so a worker with a different one cannot claim.
    pub definition: &'a str,
    /// The messages' partitions, all of one topic. Empty if progress is not tracked.
    pub partitions: &'a [Tracking],
    /// Whether the consumer uses daily tables.
    pub by_day: bool,
    /// Whether the claim may fail with a unique violation if a key is not new.
    pub expects_new: bool,
    /// Whether the keys are only looked up, because no message is applied. That waits for no running handler.
    pub is_lookup: bool,
    /// Whether a batch's handler calls follow, with no statement in between that needs the normal lock timeout.
    pub starts_batch: bool,
    /// The initial version of an entity with no applied events.
    pub start: Option<i64>,
    pub messages: &'a [ClaimItem<'a>],
    /// The shared locks to take in the same round trip, if they are free.
    pub units: Option<UnitLocks>,
    /// Set if its only message is a leased job, which has no order keys and ignores final answers.
    pub job: Option<LeasedJob>,
    /// Whether the result needs [`Claim::server_started_ms`].
    pub checks_server: bool,
}

/// A job's row, and the token that the row had when it was leased.
#[derive(Clone, Copy, Debug)]
pub struct LeasedJob {
    pub id: i64,
    pub token: i32,
}

impl ClaimRequest<'_> {
    /// Returns whether it claims the key of its only message, and locks at most one unit.
    pub(crate) fn is_single(&self) -> bool {
        matches!(self.messages, [ClaimItem { key: Some(_), .. }])
            && !self.is_lookup
            && self.units.is_none_or(|locks| locks.slots.is_power_of_two())
    }
}

/// How a request for unit locks ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnitWait {
    None,
    Waited,
    /// It did not get the lock with this number.
    TimedOut(u32),
}

/// One message in a `ClaimRequest`.
#[derive(Clone, Copy, Debug)]
pub struct ClaimItem<'a> {
    /// The stored form of the key, or `None` to read the message's status without claiming.
    pub key: Option<&'a [u8]>,
    /// The key to look for among the final answers, even if it is not claimed.
    pub event_key: Option<&'a [u8]>,
    /// The message's position in [`ClaimRequest::partitions`].
    pub place: Option<Place>,
    /// The order key, if the message must wait behind a dead letter with the same one.
    pub order_key: Option<&'a [u8]>,
    /// The order key of its unit, if the message must wait behind stored messages with the same one.
    pub unit_key: Option<&'a [u8]>,
    /// The payload hash to compare with the stored one if the key already exists.
    pub fingerprint: Option<Fingerprint>,
    /// The event time in Unix milliseconds, if the event is old enough for its key to have been pruned.
    pub event_time: Option<i64>,
    /// The message's entity, if the handler tracks versions.
    pub entity: Option<&'a [u8]>,
    /// Whether the message is to be applied under this key. Only then is its fingerprint stored.
    pub applies: bool,
}

#[cfg(any(feature = "postgres", feature = "sqlite"))]
impl<'a> ClaimItem<'a> {
    /// Returns the order keys that make it wait if they are blocked.
    pub(crate) fn order_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.unit_key.into_iter().chain(self.order_key)
    }

    /// Returns the fingerprint to store if the key is new.
    pub(crate) fn remembered(&self) -> Option<Fingerprint> {
        self.fingerprint.filter(|_| self.applies)
    }

    /// Returns the key if it was in the inbox before this claim.
    pub(crate) fn known_key(&self, found: ClaimStatus) -> Option<&[u8]> {
        self.key.filter(|_| !found.inserted && !found.parked)
    }
}

/// The result of a [`ClaimRequest`].
#[derive(Clone, Debug)]
pub struct Claim {
    /// The consumer's id, or `None` if no consumer with that name and key definition is registered.
    pub consumer: Option<ConsumerId>,
    /// The status of each message, in request order.
    pub found: Vec<ClaimStatus>,
    /// The age of each message's key, if it existed before this claim and is still stored.
    pub ages: Vec<Option<Duration>>,
    /// Each partition's progress row, if its cluster, topic id and incarnation match.
    pub rows: Vec<Option<ClaimedRow>>,
    /// Whether the transaction reads from one snapshot, and so fails if another updates the same progress row.
    pub uses_snapshot: bool,
    /// The event keys that a rejected or dropped message has.
    pub answered: Vec<Vec<u8>>,
    /// Whether it has locked the request's units.
    pub has_entered_units: bool,
    /// Whether it has found that the request's job may still run.
    pub has_checked_job: bool,
    /// When the server started, if the database has one and the request asks.
    pub server_started_ms: Option<i64>,
}

/// What has ended the transaction of a handler that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    StillOpen,
    /// The database aborted it or rolled it back.
    Aborted,
    ByHandler,
}

/// What the server does for a transaction whose connection is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// Nothing, so the connection or the server has failed.
    None,
    /// It executes a statement.
    Executing,
    /// A statement waits for a lock.
    LockWait,
}

/// The statements of one inbox transaction, in the order they are run.
pub trait ClaimStore: Dialect {
    /// Per-transaction state, which distinguishes a transaction from later ones on its connection.
    type Mark: Default + Send + Sync + std::fmt::Debug;

    /// Connection settings cached between transactions.
    type SessionCache: Default + Send + Sync + std::fmt::Debug;

    /// How many transactions can write at a time.
    const WRITERS: usize;

    /// The timeout for BEGIN. The connection is closed when it expires.
    const BEGIN_TIMEOUT: Duration;

    /// Returns the name of the table of processed keys, for display.
    fn inbox_table() -> Cow<'static, str>;

    /// Opens a transaction.
    fn begin(
        connection: &mut Self::Connection,
        session: &mut Self::SessionCache,
        mark: &mut Self::Mark,
        options: Begin,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Opens the savepoint `handstamp` in the application's transaction, whose settings and timeouts stay in force.
    /// sqlx does not count it, so that dropping that transaction still rolls back all of it.
    fn join(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        options: Begin,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Claims the keys, waiting for any transaction that holds one. A consistent lock order prevents deadlocks.
    fn claim(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        request: &ClaimRequest<'_>,
    ) -> impl Future<Output = sqlx::Result<Claim>> + Send;

    /// Reads the committed keys of the messages that were not stamped. Stores their fingerprints in `found`, and
    /// returns their ages.
    fn recall(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        request: &ClaimRequest<'_>,
        found: &mut [ClaimStatus],
    ) -> impl Future<Output = sqlx::Result<Vec<Option<Duration>>>> + Send;

    /// Returns what has ended the transaction that claimed `key`. May roll back an aborted one.
    fn ending(
        connection: &mut Self::Connection,
        mark: &Self::Mark,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<Ending>> + Send;

    /// Returns what the server does for this transaction. Asks over a new connection, because the
    /// transaction's own is not answering.
    fn backend_activity(
        pool: &Pool<Self>,
        mark: &Self::Mark,
    ) -> impl Future<Output = sqlx::Result<Activity>> + Send;

    /// Releases claims by deleting their keys.
    fn unclaim(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        by_day: bool,
        keys: &[&[u8]],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Discards the connection's prepared statements, and the ids of types that it has looked up.
    fn clear_statements(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Prepares a connection for its return to the pool. Its transactions have ended, unless it `is_reserved`.
    fn release(
        connection: &mut Self::Connection,
        is_reserved: bool,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Commits a transaction whose guard has not. `is_cached` says that the connection stays out of its pool.
    fn commit(
        connection: &mut Self::Connection,
        _mark: &Self::Mark,
        _is_cached: bool,
    ) -> impl Future<Output = sqlx::Result<()>> + Send {
        super::nesting::commit::<Self>(connection)
    }

    /// Keeps the transaction that a commit has begun for [`Guard::next`]. Returns whether there is one.
    fn keep_next(_session: &mut Self::SessionCache, _mark: Self::Mark) -> bool {
        false
    }

    /// Writes the progress if every condition holds. It may also commit, if [`Guard::may_commit`].
    fn guard(
        connection: &mut Self::Connection,
        mark: &mut Self::Mark,
        guard: &Guard<'_>,
    ) -> impl Future<Output = sqlx::Result<Guarded>> + Send;

    /// Determines why the guard failed.
    fn diagnose(
        connection: &mut Self::Connection,
        mark: &Self::Mark,
        guard: &Guard<'_>,
    ) -> impl Future<Output = sqlx::Result<GuardFailure>> + Send;
}

/// The SQL for locking ordering units.
pub trait UnitStore: Dialect {
    /// Takes a consumer's unit locks until the transaction ends.
    fn lock_units(
        connection: &mut Self::Connection,
        consumer: &str,
        locks: UnitLocks,
        patience: Duration,
    ) -> impl Future<Output = sqlx::Result<UnitWait>> + Send;
}
