use std::convert::Infallible;
use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use sqlx::Pool;

use crate::api::effects::{Call, PendingOutput};
use crate::db::{ConsumerId, Dialect};
use crate::failure::Failure;
use crate::keys::ProcessedAt;
use crate::retention::days::{Closed, Day};
use crate::transaction::claim::UnitWait;
use crate::transaction::footprint::Footprint;
use crate::transaction::locks::LockStore;
use crate::transaction::role::RoleStore;
use crate::transaction::sharing::SharingStore;
use crate::waiting::NewDeadLetter;
use handstamp_flow::relay::Round;
use handstamp_flow::waiting::UnitLocks;

/// Features and shortcuts that only PostgreSQL has.
pub trait PostgresOnly: Dialect + LockStore + RoleStore + SharingStore {
    /// The buffer of recorded statements.
    type Effects: Default + Debug + Send + Sync;

    /// Whether this database supports daily tables.
    const BY_DAY: bool;

    /// Sets the `Call` that the next handler call sees.
    fn set_call(effects: &mut Self::Effects, call: Call);

    /// Discards what the last handler call recorded.
    fn discard_call(effects: &mut Self::Effects);

    /// Takes the result and events of the last handler call.
    fn take_output(effects: &mut Self::Effects) -> PendingOutput;

    /// Runs the recorded statements in order.
    fn write_effects(
        connection: &mut Self::Connection,
        effects: &Self::Effects,
    ) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Notifies the listeners if the job with this digest is committed and unfinished. Returns false if it may yet be.
    fn notify_of_job(
        pool: &Pool<Self>,
        consumer: &str,
        digest: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Calls `wake` with the consumer of each notification of new jobs, until it loses its connection, which is not one
    /// of the pool's.
    fn listen_for_jobs(
        pool: &Pool<Self>,
        wake: impl FnMut(&str) + Send,
    ) -> impl Future<Output = sqlx::Result<Infallible>> + Send;

    /// Returns the days for which a consumer has tables.
    fn days(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
    ) -> impl Future<Output = sqlx::Result<Vec<Day>>> + Send;

    /// Creates a day's table if it does not exist.
    fn make_day(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        day: Day,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks a day against new keys until the transaction ends, if all its keys were claimed before `horizon`.
    fn close_day(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        day: Day,
        horizon: ProcessedAt,
    ) -> impl Future<Output = sqlx::Result<Option<Closed>>> + Send;

    /// Empties a table that `close_day` has locked.
    fn empty_day(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        day: Day,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Drops a day's table if it is empty. Returns whether it was dropped.
    fn drop_day(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        day: Day,
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Streams a day's keys as CSV with a header. The columns are the key, its claim time and its fingerprint.
    fn read_day(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        day: Day,
    ) -> impl Future<Output = sqlx::Result<BoxStream<'_, sqlx::Result<Bytes>>>> + Send;

    /// Returns how many of a day's keys were claimed before `horizon`, and the claim time of its oldest key.
    fn count_day(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        day: Day,
        horizon: ProcessedAt,
    ) -> impl Future<Output = sqlx::Result<(u64, Option<ProcessedAt>)>> + Send;

    /// Waits for all transactions that are inserting keys to end.
    fn wait_for_claims(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Moves all of a consumer's keys to the given layout and returns their count.
    fn move_keys(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        by_day: bool,
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    /// Refuses a server that has daily tables but cannot use them safely.
    fn examine_for_days(pool: &Pool<Self>) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Blocks other registrations until this transaction ends.
    fn lock_consumers(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Returns whether a key is in the inbox, or committed and about to appear there. May wait for an open claim.
    fn is_committed(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        key: &[u8],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Inserts stored messages of one consumer and source, in order. Inserts none and returns `false` if one of them
    /// already has a row, or the database has no faster way than `park`.
    fn store_all(
        connection: &mut Self::Connection,
        letters: &[NewDeadLetter<'_>],
    ) -> impl Future<Output = sqlx::Result<bool>> + Send;

    /// Makes the transaction's statements use indexes, whatever the table's statistics say.
    fn prepare_search(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks some shards that have events for a round until the transaction ends, starting at `first`. Skips locked
    /// shards. Returns `None` if the destination has no shards.
    fn hold_shards(
        connection: &mut Self::Connection,
        destination: &str,
        round: &Round,
        floors: &[i64],
        first: i16,
    ) -> impl Future<Output = sqlx::Result<Option<Vec<i16>>>> + Send;

    /// Starts observing the open transaction.
    fn start_footprint(
        connection: &mut Self::Connection,
        footprint: &mut Footprint,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Locks the shards of these outbox events, waiting for a relay that holds them.
    fn lock_shards(
        connection: &mut Self::Connection,
        ids: &[i64],
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

    /// Takes a consumer's unit locks until the transaction ends.
    fn lock_units(
        connection: &mut Self::Connection,
        consumer: &str,
        locks: UnitLocks,
        patience: Duration,
    ) -> impl Future<Output = sqlx::Result<UnitWait>> + Send;
}
