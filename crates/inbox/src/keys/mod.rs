//! Looks up processed keys, and reads the clock that dates them.

pub mod layout;

use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, sql};
use crate::failure::Failure;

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
pub async fn now<DB: Dialect>(connection: &mut DB::Connection) -> Result<ProcessedAt, Failure> {
    sql("SELECT floor(extract(epoch FROM now() - timestamptz '2020-01-01 00:00:00+00'))::int4")
        .sqlite("SELECT unixepoch() - 1577836800")
        .fetch_one(connection)
        .timed::<DB>("reading the database's clock")
        .await
}

/// Returns when a key was claimed, if it is in the inbox.
pub(crate) async fn processed_at<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    key: &[u8],
) -> sqlx::Result<Option<ProcessedAt>> {
    sql("
        SELECT at FROM handstamp.inbox WHERE consumer = $1 AND key = $2
        UNION ALL
        SELECT at FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2")
    .sqlite("SELECT at FROM handstamp.inbox WHERE consumer = $1 AND key = $2")
    .bind(consumer.0)
    .bind(key)
    .fetch_optional(connection)
    .await
}

/// Returns whether an order key is blocked. If so, no other transaction can unblock it until this one ends.
pub(crate) async fn is_blocked<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    order_key: &[u8],
) -> sqlx::Result<bool> {
    // Unlike a row lock, an update fails a transaction whose snapshot lacks what this one parks.
    let found: Option<i32> = sql("
        UPDATE handstamp.blocked SET blocked_at = blocked_at WHERE consumer = $1 AND order_key = $2
        RETURNING 1")
    .sqlite("SELECT 1 FROM handstamp.blocked WHERE consumer = $1 AND order_key = $2")
    .bind(consumer.0)
    .bind(order_key)
    .fetch_optional(connection)
    .await?;
    Ok(found.is_some())
}

/// Returns whether a key is in the inbox, or committed and about to appear there. May wait for an open claim.
pub(crate) async fn is_committed<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    key: &[u8],
) -> sqlx::Result<bool> {
    let (is_visible, is_citus): (bool, bool) = sql("
        SELECT count(*) > 0, to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL
        FROM (SELECT at FROM handstamp.inbox WHERE consumer = $1 AND key = $2
              UNION ALL
              SELECT at FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = $2) AS claims")
    .sqlite("SELECT count(*) > 0, false FROM handstamp.inbox WHERE consumer = $1 AND key = $2")
    .bind(consumer.0)
    .bind(key)
    .fetch_one(connection)
    .await?;
    if is_visible || !is_citus {
        return Ok(is_visible);
    }
    // A Citus node commits after the coordinator, much later if it crashes. Only an insert waits for that.
    let mut savepoint = sqlx::Connection::begin(connection).await?;
    let insert =
        sql("INSERT INTO handstamp.inbox (at, consumer, key) VALUES (0, $1, $2) ON CONFLICT DO NOTHING");
    let inserted = insert.bind(consumer.0).bind(key).execute(&mut *savepoint).await?;
    savepoint.rollback().await.map(|()| inserted == 0)
}
