use std::fmt;

use sqlx::postgres::PgRow;
use sqlx::{FromRow, PgConnection, Postgres, Row as _};

use self::shards::Shards;
use super::{Scope, SweepStore, Swept};
use crate::db::schema::query_as;
use crate::db::{Fragments, Template, expand};
use crate::keys::ProcessedAt;

/// The maximum number of 8 KiB pages that a batch scans, about 65,000 keys. It bounds a batch that finds nothing to
/// delete.
const STRETCH: u32 = 512;

/// The SQL condition that an open waiting row has the key. A replay needs that key to detect that its event was
/// applied.
const RETAINED: Fragments = &[(
    "is_retained row",
    "EXISTS (SELECT FROM handstamp.dead_letters d
             WHERE d.consumer = :consumer AND d.event_key = {row}.key AND d.closed_at IS NULL AND d.reason <> 'stored')",
)];

mod shards;

/// The position of a scan.
#[derive(Clone, Copy, Debug, Default)]
pub struct Place {
    tid: Tid,
    shards: Option<Shards>,
}

/// The physical address of a row version (`ctid`). Offsets start at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Tid {
    block: u32,
    offset: u16,
}

/// The result of [`SWEEP`].
struct SweptRange {
    deleted: i64,
    youngest: Option<i32>,
    oldest: Option<i32>,
    cut: Option<String>,
    blocks: i64,
}

impl FromRow<'_, PgRow> for SweptRange {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            deleted: row.try_get(0)?,
            youngest: row.try_get(1)?,
            oldest: row.try_get(2)?,
            cut: row.try_get(3)?,
            blocks: row.try_get(4)?,
        })
    }
}

/// The expired keys in a range.
struct Counted {
    count: i64,
    youngest: Option<i32>,
    oldest: Option<i32>,
    blocks: i64,
}

impl FromRow<'_, PgRow> for Counted {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            count: row.try_get(0)?,
            youngest: row.try_get(1)?,
            oldest: row.try_get(2)?,
            blocks: row.try_get(3)?,
        })
    }
}

impl SweepStore for Postgres {
    type Place = Place;

    async fn sweep(
        connection: &mut PgConnection,
        scope: &Scope,
        place: &Place,
    ) -> sqlx::Result<Swept<Place>> {
        let from = place.tid;
        if let Some(shards) = Shards::at(connection, place).await? {
            return shards.sweep(connection, scope, from).await;
        }
        let stretch = (STRETCH / scope.part).max(1);
        let end = Tid { block: from.block.saturating_add(stretch), offset: 0 };
        let SweptRange { deleted, youngest, oldest, cut, blocks } = query_as(SWEEP.text())
            .bind(scope.consumer.0)
            .bind(scope.horizon.0)
            .bind(from.to_string())
            .bind(end.to_string())
            .bind(i64::from(scope.limit.get()))
            .fetch_one(connection)
            .await?;
        let cut = cut.as_deref().map(Tid::parse).transpose()?;
        Ok(Swept {
            deleted: deleted.unsigned_abs(),
            youngest: youngest.map(ProcessedAt),
            oldest: oldest.map(ProcessedAt),
            place: Place { tid: cut.unwrap_or(end), shards: None },
            ended: cut.is_none() && blocks <= i64::from(end.block),
        })
    }

    async fn count_expired(
        connection: &mut PgConnection,
        scope: &Scope,
        place: &Place,
    ) -> sqlx::Result<Swept<Place>> {
        let from = place.tid;
        if let Some(shards) = Shards::at(connection, place).await? {
            return shards.scan(connection, scope, from).await.map(|(swept, _)| swept);
        }
        let end = Tid { block: from.block.saturating_add(STRETCH), offset: 0 };
        let Counted { count, youngest, oldest, blocks } = query_as(expand!(
            "-- :consumer, :horizon, :from, :until
             SELECT count(*) FILTER (WHERE goes), max(at) FILTER (WHERE goes), min(at) FILTER (WHERE at >= :horizon),
                    pg_relation_size('handstamp.inbox') / current_setting('block_size')::int8
             FROM (SELECT at, at < :horizon AND NOT {is_retained inbox} AS goes FROM handstamp.inbox
                   WHERE consumer + 0 = :consumer AND ctid > :from::text::tid AND ctid < :until::text::tid) AS walked",
            RETAINED
        ))
        .bind(scope.consumer.0)
        .bind(scope.horizon.0)
        .bind(from.to_string())
        .bind(end.to_string())
        .fetch_one(connection)
        .await?;
        Ok(Swept {
            deleted: count.unsigned_abs(),
            youngest: youngest.map(ProcessedAt),
            oldest: oldest.map(ProcessedAt),
            place: Place { tid: end, shards: None },
            ended: blocks <= i64::from(end.block),
        })
    }
}

impl Tid {
    fn parse(text: &str) -> sqlx::Result<Self> {
        let parts = text.strip_circumfix('(', ')').and_then(|text| text.split_once(','));
        parts
            .and_then(|(block, offset)| {
                Some(Self { block: block.parse().ok()?, offset: offset.parse().ok()? })
            })
            .ok_or_else(|| sqlx::Error::Decode(format!("`{text}` is not a tid").into()))
    }
}

impl fmt::Display for Tid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({},{})", self.block, self.offset)
    }
}

/// Deletes one batch of expired keys.
///
/// There is no index on `at`, so a TID range scan reads the heap in physical order. `walked` is evaluated only as far
/// as `expired` needs, so the rest of a range cut short by the limit is not read twice. The result does not depend on
/// that.
///
/// `deleted` finds its rows by address and rechecks them: they may have changed while it waited for their locks, and
/// older PostgreSQL minor releases would delete them anyway. `consumer + 0` stops the planner from using the primary
/// key, which would read all of the consumer's keys.
static SWEEP: Template = Template::new(
    "
    -- :consumer, :horizon, :from, :until, :limit
    WITH walked AS MATERIALIZED (
        SELECT ctid AS tid, consumer, at, key, row_number() OVER () AS n
        FROM handstamp.inbox WHERE ctid > :from::text::tid AND ctid < :until::text::tid
    ), expired AS MATERIALIZED (
        SELECT tid, n FROM walked WHERE consumer = :consumer AND at < :horizon AND NOT {is_retained walked} LIMIT :limit
    ), cut AS (
        SELECT max(tid) AS tid, max(n) AS n FROM expired HAVING count(*) = :limit
    ), kept AS (
        SELECT consumer, at FROM walked LIMIT (SELECT n FROM cut)
    ), deleted AS (
        DELETE FROM handstamp.inbox
        WHERE ctid = ANY (ARRAY(SELECT tid FROM expired)) AND consumer + 0 = :consumer AND at < :horizon
        RETURNING at
    )
    SELECT (SELECT count(*) FROM deleted), (SELECT max(at) FROM deleted),
           (SELECT min(at) FROM kept WHERE consumer = :consumer AND at >= :horizon), (SELECT tid::text FROM cut),
           pg_relation_size('handstamp.inbox') / current_setting('block_size')::int8",
    &[RETAINED],
);
