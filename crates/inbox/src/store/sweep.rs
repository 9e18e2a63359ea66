//! The SQL for pruning one batch of expired keys.

use std::num::NonZeroU32;

use sqlx::Database;

use super::consumers::ConsumerId;

/// The time at which a key was claimed, in seconds since 2020-01-01 00:00 UTC by the database's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProcessedAt(pub i32);

impl From<ProcessedAt> for std::time::SystemTime {
    fn from(at: ProcessedAt) -> Self {
        let seconds = std::time::Duration::from_secs(at.unix().unsigned_abs());
        if at.unix() < 0 { Self::UNIX_EPOCH - seconds } else { Self::UNIX_EPOCH + seconds }
    }
}

impl ProcessedAt {
    /// 2020-01-01 in Unix seconds.
    const EPOCH: i64 = 1_577_836_800;

    /// Converts to Unix seconds.
    #[must_use]
    pub fn unix(self) -> i64 {
        Self::EPOCH + i64::from(self.0)
    }

    /// Subtracts `seconds`, saturating at the earliest representable time.
    #[must_use]
    pub fn before(self, seconds: i64) -> Self {
        Self(i32::try_from(i64::from(self.0).saturating_sub(seconds)).unwrap_or(i32::MIN))
    }

    /// Returns whether this time is in a later second than a time in Unix milliseconds.
    #[must_use]
    pub fn is_after(self, milliseconds: i64) -> bool {
        milliseconds.div_euclid(1000) < self.unix()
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

/// The SQL for pruning keys.
pub trait SweepStore: Database {
    /// A position in the table's physical row order. The default precedes the first row.
    type Place: Clone + Default + Send + Sync + std::fmt::Debug;

    /// Returns the database's current time.
    fn now(connection: &mut Self::Connection) -> impl Future<Output = sqlx::Result<ProcessedAt>> + Send;

    /// Backdates a consumer's keys and results by `seconds`.
    fn age(
        connection: &mut Self::Connection,
        consumer: ConsumerId,
        seconds: i32,
    ) -> impl Future<Output = sqlx::Result<()>> + Send;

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
    fn count(
        connection: &mut Self::Connection,
        scope: &Scope,
        from: &Self::Place,
    ) -> impl Future<Output = sqlx::Result<Swept<Self::Place>>> + Send;
}
