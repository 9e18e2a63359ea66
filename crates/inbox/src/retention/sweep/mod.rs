#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "sqlite")]
pub(crate) mod sqlite;

use std::num::NonZeroU32;
use std::time::Duration;

use sqlx::Pool;

use super::SweepThrottle;
use super::throttle::BATCH;
use crate::db::{ConsumerId, Timed as _, acquire, sql, within};
use crate::failure::Failure;
use crate::keys::ProcessedAt;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};

/// The scans for expired keys.
pub trait SweepStore: TransactionStore {
    /// A position in the table's physical row order. The default precedes the first row.
    type Place: Clone + Default + Send + Sync + std::fmt::Debug;

    /// Scans a bounded range of the table after `from` and deletes the keys in scope, up to the limit.
    ///
    /// Visits rows in physical order, so a sweep reads the table once and two sweeps cannot deadlock. Waits for rows
    /// that another sweep is deleting.
    fn sweep(
        connection: &mut Self::Connection,
        scope: &Scope,
        from: &Self::Place,
    ) -> impl Future<Output = sqlx::Result<Swept<Self::Place>>> + Send;

    /// Scans like [`sweep`](Self::sweep) without deleting. Reports the number of keys in scope as `deleted`, ignoring
    /// the limit.
    fn count_expired(
        connection: &mut Self::Connection,
        scope: &Scope,
        from: &Self::Place,
    ) -> impl Future<Output = sqlx::Result<Swept<Self::Place>>> + Send;
}

/// The timeout for one batch. The server cancels the statement a second later, before the client times out, so an
/// abandoned batch never keeps deleting.
pub(super) const BATCH_TIMEOUT: Duration = Duration::from_secs(8);

/// A scan of the inbox that deletes one consumer's expired keys in batches.
///
/// It takes no lease. [`Pass`](crate::retention::Pass) adds the lease and records what was pruned. Concurrent scans are safe, but
/// wait for each other's batches.
#[derive(Debug)]
pub struct Sweep<DB: SweepStore> {
    pool: Pool<DB>,
    scope: Scope,
    place: DB::Place,
    oldest: Option<ProcessedAt>,
}

/// The outcome of one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The number of keys deleted. Can be 0 before the scan ends, because each batch covers a limited
    /// range of the table.
    pub deleted: u64,
    /// Whether the scan is complete: the batch reached the end of the table without finding an expired key.
    pub finished: bool,
    /// When the oldest key retained so far was processed. After a complete scan this is the consumer's oldest key,
    /// unless rows moved during the scan (`VACUUM FULL` or `CLUSTER`, or `VACUUM` on SQLite).
    pub oldest: Option<ProcessedAt>,
}

impl<DB: SweepStore> Sweep<DB> {
    /// Creates a scan that deletes keys processed before `horizon`. Does no I/O.
    #[must_use]
    pub fn new(pool: &Pool<DB>, consumer: ConsumerId, horizon: ProcessedAt) -> Self {
        let scope = Scope { consumer, horizon, limit: BATCH, part: NonZeroU32::MIN };
        Self { pool: pool.clone(), scope, place: DB::Place::default(), oldest: None }
    }

    /// Sets the maximum number of keys per batch. The default is 10,000.
    #[must_use]
    pub fn batches_of(mut self, limit: NonZeroU32) -> Self {
        self.scope.limit = limit;
        self
    }

    /// Deletes the next batch of expired keys.
    /// After an error, the next call retries the same batch.
    pub async fn next_batch(&mut self) -> Result<Batch, Failure> {
        let mut transaction = Transaction::begin(&self.pool, BATCH_TIMEOUT).await?;
        let swept = DB::sweep(transaction.connection(), &self.scope, &self.place)
            .timed::<DB>("sweeping the inbox")
            .await?;
        transaction.commit().await?;
        self.advance(&swept);
        Ok(Batch { deleted: swept.deleted, finished: swept.ended && swept.deleted == 0, oldest: self.oldest })
    }

    /// Deletes the next keys in an open transaction; call [`advance`](Self::advance) when it is committed.
    pub(super) async fn walk(
        &mut self,
        connection: &mut DB::Connection,
        throttle: SweepThrottle,
    ) -> sqlx::Result<Swept<DB::Place>> {
        (self.scope.limit, self.scope.part) = (throttle.limit(), throttle.part());
        within(DB::STATEMENT_TIMEOUT, DB::sweep(connection, &self.scope, &self.place)).await
    }

    /// Returns the time of the oldest key retained so far, including the batch `swept`.
    pub(super) fn oldest_with(&self, swept: &Swept<DB::Place>) -> Option<ProcessedAt> {
        self.oldest.into_iter().chain(swept.oldest).min()
    }

    pub(super) fn advance(&mut self, swept: &Swept<DB::Place>) {
        self.oldest = self.oldest_with(swept);
        self.place = swept.place.clone();
    }
}

/// Counts a consumer's keys processed before `horizon`. Scans the table in ranges to keep each statement short.
pub async fn count<DB: SweepStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    horizon: ProcessedAt,
) -> Result<u64, Failure> {
    let scope = Scope { consumer, horizon, limit: BATCH, part: NonZeroU32::MIN };
    let (mut place, mut counted) = (DB::Place::default(), 0);
    loop {
        let mut connection = acquire(pool).await?;
        let stretch =
            DB::count_expired(&mut connection, &scope, &place).timed::<DB>("counting expired keys").await?;
        counted += stretch.deleted;
        if stretch.ended {
            return Ok(counted);
        }
        place = stretch.place;
    }
}

/// The bounds of one sweep batch.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// The consumer whose keys are pruned.
    pub consumer: ConsumerId,
    /// The retention cutoff. Only keys claimed strictly before it are deleted.
    pub horizon: ProcessedAt,
    /// The maximum number of keys to delete. On Citus, only the scanned range bounds a batch.
    pub limit: NonZeroU32,
    /// A divisor that shrinks the range of the table that the batch scans.
    pub part: NonZeroU32,
}

/// The result of one sweep batch.
#[derive(Clone, Debug)]
pub struct Swept<P> {
    /// The number of keys deleted, excluding those that a concurrent sweep deleted first.
    pub deleted: u64,
    /// When the newest deleted key was claimed.
    pub youngest: Option<ProcessedAt>,
    /// When the consumer's oldest unexpired key in the scanned range was claimed.
    pub oldest: Option<ProcessedAt>,
    /// The position at which the next batch resumes.
    pub place: P,
    /// Whether the batch reached the end of the table.
    pub ended: bool,
}

/// Backdates a consumer's keys and results by `seconds`.
pub async fn backdate<DB: TransactionStore>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    seconds: i32,
) -> Result<(), Failure> {
    let by_day = DB::BY_DAY.then_some("UPDATE handstamp.inbox_by_day SET at = at - $2 WHERE consumer = $1");
    let updates = [
        Some("UPDATE handstamp.inbox SET at = at - $2 WHERE consumer = $1"),
        by_day,
        Some("UPDATE handstamp.results SET at = at - $2 WHERE consumer = $1"),
    ];
    for update in updates.into_iter().flatten() {
        sql(update)
            .bind(consumer.0)
            .bind(seconds)
            .execute(connection)
            .timed_by(HOUSEKEEPING, "backdating keys")
            .await?;
    }
    Ok(())
}
