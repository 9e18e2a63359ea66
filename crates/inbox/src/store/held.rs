//! Leases on held messages: stored and enqueued messages, and dead letters that are due for replay.
//!
//! A lease postpones the row's `replay_at`, so another worker takes over if its holder crashes. The column `taken`
//! counts such crashes, and is at least 1 while the row is leased.

use std::time::Duration;

use sqlx::{Database, Pool};

use super::Store;
use super::consumers::ConsumerId;
use super::dead_letters::DeadLetter;
use super::replays::seconds;
use super::transaction::{HOUSEKEEPING, Transaction, within};
use crate::failure::Failure;
use handstamp_flow::Millis;
use handstamp_flow::queue::{HeldSearch, Page, Scan};

/// Which messages to lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest<'a> {
    pub consumer: ConsumerId,
    pub count: usize,
    pub duration: Duration,
    /// The order keys of the messages that were finished since the last request.
    pub finished: &'a [Vec<u8>],
    /// The time on the search's clock.
    pub now: Millis,
}

/// Leases due messages that have no open predecessor with their order key, oldest first.
pub async fn lease<DB: Store>(
    pool: &Pool<DB>,
    search: &mut HeldSearch,
    request: LeaseRequest<'_>,
) -> Result<Vec<DeadLetter>, Failure> {
    let LeaseRequest { consumer, count, duration, finished, now } = request;
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let leased = within(DB::STATEMENT_TIMEOUT, async {
        DB::prepare_search(connection).await?;
        if !finished.is_empty() {
            search.follow(DB::heads(connection, consumer, finished).await?);
        }
        for scan in search.scans(now) {
            search.scanned(now, scan, &DB::scan_due(connection, consumer, scan).await?);
        }
        let ids = search.take(count);
        if ids.is_empty() {
            Ok(Vec::new())
        } else {
            DB::lease_held(connection, &ids, seconds(duration)).await
        }
    });
    let leased = leased.await.map_err(failed)?;
    transaction.commit().await?;
    Ok(leased)
}

/// Extends leases. Returns the ids that are still scheduled, which excludes dropped messages and cancelled replays.
pub async fn renew<DB: Store>(pool: &Pool<DB>, ids: &[i64], duration: Duration) -> Result<Vec<i64>, Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let scheduled =
        within(DB::STATEMENT_TIMEOUT, DB::renew_held(transaction.connection(), ids, seconds(duration)))
            .await
            .map_err(failed)?;
    transaction.commit().await.map(|()| scheduled)
}

/// Sets the crash count of leased messages, and makes them due after `delay`.
pub async fn reschedule<DB: Store>(
    pool: &Pool<DB>,
    ids: &[i64],
    crashes: u32,
    delay: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let update = DB::reschedule_held(transaction.connection(), ids, crashes.cast_signed(), seconds(delay));
    within(DB::STATEMENT_TIMEOUT, update).await.map_err(failed)?;
    transaction.commit().await
}

fn failed(error: sqlx::Error) -> Failure {
    Failure::environment("leasing held messages", error)
}

/// The SQL for leases on held messages.
pub trait HeldStore: Database {
    /// Makes the transaction's statements use indexes, whatever the table's statistics say.
    fn prepare_search(_connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns the first open row of each order key.
    fn heads(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        order_keys: &[Vec<u8>],
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send;

    fn scan_due(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        scan: Scan,
    ) -> impl Future<Output = sqlx::Result<Page>> + Send;

    /// Leases those of `ids` that are still due and first of their key. Returns them as they were before.
    fn lease_held(
        connection: &mut Self::Connection,
        ids: &[i64],
        seconds: i32,
    ) -> impl Future<Output = sqlx::Result<Vec<DeadLetter>>> + Send;

    /// See [`renew`].
    fn renew_held(
        connection: &mut Self::Connection,
        ids: &[i64],
        seconds: i32,
    ) -> impl Future<Output = sqlx::Result<Vec<i64>>> + Send;

    /// See [`reschedule`].
    fn reschedule_held(
        connection: &mut Self::Connection,
        ids: &[i64],
        crashes: i32,
        seconds: i32,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;
}
