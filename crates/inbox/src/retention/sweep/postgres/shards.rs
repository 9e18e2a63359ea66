//! Prunes an inbox that Citus manages.
//!
//! A batch reads the same range of pages in every shard, so only expired keys reach the coordinator. A scan in key order
//! would make each shard send a whole batch, of which the coordinator could use one.

use sqlx::postgres::PgRow;
use sqlx::{FromRow, PgConnection, Row as _};

use super::{Place, RETAINED, STRETCH, Tid};
use crate::db::schema::{query, query_as};
use crate::db::{Template, citus};
use crate::keys::ProcessedAt;
use crate::retention::sweep::{Scope, Swept};

/// The inbox's shards when a scan began. Pages that are added later hold no expired keys.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shards {
    count: u32,
    /// The size of the largest.
    pages: i64,
}

impl Shards {
    /// Returns `None` unless Citus manages the inbox.
    pub(super) async fn at(connection: &mut PgConnection, place: &Place) -> sqlx::Result<Option<Self>> {
        if place.shards.is_some() {
            return Ok(place.shards);
        }
        let sizes = citus::shard_pages(connection).await?;
        let count = u32::try_from(sizes.len()).unwrap_or(u32::MAX);
        Ok(sizes.into_iter().max().map(|pages| Self { count, pages }))
    }

    /// Deletes the expired keys of one range, regardless of the scope's limit.
    ///
    /// The delete names no key, so it reaches every shard and Citus commits it in two phases. The coordinator commits
    /// first: a claim that finds a key missing also sees the new cutoff.
    pub(super) async fn sweep(
        self,
        connection: &mut PgConnection,
        scope: &Scope,
        from: Tid,
    ) -> sqlx::Result<Swept<Place>> {
        let (swept, retained) = self.scan(connection, scope, from).await?;
        let Some(youngest) = swept.youngest else { return Ok(swept) };
        let deleted = query(
            "DELETE FROM handstamp.inbox
             WHERE consumer + 0 = $1 AND at <= $2 AND ctid > $3::text::tid AND ctid < $4::text::tid AND key <> ALL ($5)",
        )
        .bind(scope.consumer.0)
        .bind(youngest.0)
        .bind(from.to_string())
        .bind(swept.place.tid.to_string())
        .bind(retained)
        .execute(connection)
        .await?;
        Ok(Swept { deleted: deleted.rows_affected(), ..swept })
    }

    /// Counts the keys that a sweep of one range would delete. Also returns the expired keys that waiting rows retain.
    pub(super) async fn scan(
        self,
        connection: &mut PgConnection,
        scope: &Scope,
        from: Tid,
    ) -> sqlx::Result<(Swept<Place>, Vec<Vec<u8>>)> {
        let stretch = (STRETCH / scope.part / self.count).max(1);
        let end = Tid { block: from.block.saturating_add(stretch), offset: 0 };
        let Scanned { count, youngest, oldest, retained } = query_as(SCAN.text())
            .bind(scope.consumer.0)
            .bind(scope.horizon.0)
            .bind(from.to_string())
            .bind(end.to_string())
            .fetch_one(connection)
            .await?;
        let swept = Swept {
            deleted: count.unsigned_abs(),
            youngest: youngest.map(ProcessedAt),
            oldest: oldest.map(ProcessedAt),
            place: Place { tid: end, shards: Some(self) },
            ended: self.pages <= i64::from(end.block),
        };
        Ok((swept, retained))
    }
}

/// The result of [`SCAN`].
struct Scanned {
    count: i64,
    youngest: Option<i32>,
    oldest: Option<i32>,
    retained: Vec<Vec<u8>>,
}

impl FromRow<'_, PgRow> for Scanned {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            count: row.try_get(0)?,
            youngest: row.try_get(1)?,
            oldest: row.try_get(2)?,
            retained: row.try_get(3)?,
        })
    }
}

/// Citus cannot join shards with the coordinator's waiting rows, but it can join a materialized result with them.
static SCAN: Template = Template::new(
    "
    -- :consumer, :horizon, :from, :until
    WITH expired AS MATERIALIZED (
        SELECT at, key FROM handstamp.inbox
        WHERE consumer + 0 = :consumer AND at < :horizon AND ctid > :from::text::tid AND ctid < :until::text::tid
    ), unexpired AS MATERIALIZED (
        SELECT min(at) AS oldest FROM handstamp.inbox
        WHERE consumer + 0 = :consumer AND at >= :horizon AND ctid > :from::text::tid AND ctid < :until::text::tid
    ), checked AS MATERIALIZED (
        SELECT at, key, {is_retained expired} AS is_retained FROM expired
    )
    SELECT count(*) FILTER (WHERE NOT is_retained), max(at) FILTER (WHERE NOT is_retained), (SELECT oldest FROM unexpired),
           coalesce(array_agg(key) FILTER (WHERE is_retained), '{}')
    FROM checked",
    &[RETAINED],
);
