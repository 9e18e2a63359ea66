//! The clock that dates keys, and the bounds and result of pruning one batch.

use std::num::NonZeroU32;

use crate::failure::Failure;
use crate::store::Store;
use crate::store::consumers::ConsumerId;
use crate::store::dialect::Dialect;
use crate::store::sql::{FromRow, Row, Timed as _, sql};
use crate::store::transaction::HOUSEKEEPING;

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

impl FromRow for ProcessedAt {
    fn from_row<DB: Dialect>(row: &Row<DB>) -> sqlx::Result<Self> {
        row.at(0).map(Self)
    }
}

/// Returns the database's current time.
pub async fn now<DB: Store>(connection: &mut DB::Connection) -> Result<ProcessedAt, Failure> {
    sql("SELECT floor(extract(epoch FROM now() - timestamptz '2020-01-01 00:00:00+00'))::int4")
        .sqlite("SELECT unixepoch() - 1577836800")
        .fetch_one(connection)
        .timed::<DB>("reading the database's clock")
        .await
}

/// Backdates a consumer's keys and results by `seconds`.
pub async fn backdate<DB: Store>(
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
