//! Looks up processed keys, and reads the clock that dates them.

pub mod key_names;
pub mod layout;

use std::collections::HashSet;

use crate::db::{ConsumerId, Dialect, FromRow, Row, Timed as _, expand, sql};
use crate::failure::Failure;
use handstamp_flow::Fingerprint;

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

/// Waits for the transactions that have claimed these keys, and makes later ones wait for this one. Returns the keys that it
/// has inserted for that, which the caller must release.
pub(crate) async fn await_claims<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    keys: &[Vec<u8>],
) -> Result<Vec<Vec<u8>>, Failure> {
    let inserted: Vec<(Vec<u8>, i32)> = sql("
        INSERT INTO handstamp.inbox (at, consumer, key) SELECT 0, $1, key FROM unnest($2::bytea[]) AS key ORDER BY key
        ON CONFLICT DO NOTHING RETURNING key, at")
    .bind(consumer.0)
    .bind_list(keys.iter().map(Vec::as_slice).collect::<Vec<_>>())
    .fetch_all(connection)
    .timed::<DB>("waiting for the claims of keys")
    .await?;
    Ok(inserted.into_iter().map(|(key, _)| key).collect())
}

/// Replaces the fingerprint of a key that this transaction has claimed.
pub(crate) async fn set_fingerprint<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    by_day: bool,
    key: &[u8],
    fingerprint: Option<Fingerprint>,
) -> Result<(), Failure> {
    const UPDATE: &str = "UPDATE {table} SET fingerprint = $3, canonical = $4, message_key = $5 WHERE consumer = $1 AND key = $2";
    let update = if by_day {
        expand!(UPDATE, &[("table", "handstamp.inbox_by_day")])
    } else {
        expand!(UPDATE, &[("table", "handstamp.inbox")])
    };
    sql(update)
        .bind(consumer.0)
        .bind(key)
        .bind(fingerprint.map(Fingerprint::primary))
        .bind(fingerprint.and_then(Fingerprint::distinct_canonical))
        .bind(fingerprint.and_then(|fingerprint| fingerprint.message_key))
        .execute(connection)
        .timed::<DB>("storing a fingerprint")
        .await
        .map(drop)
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

/// Returns for each key whether it is in the inbox. For a key with `true`, it may wait for a claim that has committed and is
/// about to appear there. Needs PostgreSQL.
pub(crate) async fn are_committed<DB: Dialect>(
    connection: &mut DB::Connection,
    consumer: ConsumerId,
    keys: Vec<(&[u8], bool)>,
) -> sqlx::Result<Vec<bool>> {
    let (visible, is_citus): (String, bool) = sql("
        SELECT coalesce(string_agg(encode(key, 'hex'), ' '), ''), to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL
        FROM (SELECT key FROM handstamp.inbox WHERE consumer = $1 AND key = ANY ($2)
              UNION ALL
              SELECT key FROM handstamp.inbox_by_day WHERE consumer = $1 AND key = ANY ($2)) AS claims")
    .bind(consumer.0)
    .bind_list(keys.iter().map(|(key, _)| *key).collect::<Vec<_>>())
    .fetch_one(connection)
    .await?;
    let mut committed: HashSet<_> = visible.split_whitespace().map(str::to_owned).collect();
    if is_citus {
        // A Citus node commits after the coordinator, much later if it crashes. Only an insert waits for that.
        let awaited: Vec<_> = keys
            .iter()
            .filter(|(key, may_wait)| *may_wait && !committed.contains(&hex::encode(key)))
            .map(|(key, _)| *key)
            .collect();
        committed.extend(awaited.iter().map(hex::encode));
        let mut savepoint = sqlx::Connection::begin(connection).await?;
        let insert = sql("
            INSERT INTO handstamp.inbox (at, consumer, key) SELECT 0, $1, key FROM unnest($2::bytea[]) AS key ORDER BY key
            ON CONFLICT DO NOTHING RETURNING encode(key, 'hex')");
        for key in insert.bind(consumer.0).bind_list(awaited).fetch_all::<String, _>(&mut *savepoint).await? {
            committed.remove(&key);
        }
        savepoint.rollback().await?;
    }
    Ok(keys.iter().map(|(key, _)| committed.contains(&hex::encode(key))).collect())
}
