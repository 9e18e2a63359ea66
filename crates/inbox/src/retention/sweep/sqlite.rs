use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row as _, Sqlite, SqliteConnection};

use super::{Scope, SweepStore, Swept};
use crate::db::{Fragments, expand};
use crate::keys::ProcessedAt;

/// The maximum number of rows that a batch scans. A batch blocks all other writers, even if it finds nothing to delete.
const STRETCH: i64 = 65_536;

/// The SQL condition that retains a key while an open waiting row has it. A replay needs that key to detect that its
/// event was applied.
const RETAINED: Fragments = &[(
    "is_retained",
    "EXISTS (SELECT 1 FROM handstamp_dead_letters d
             WHERE d.consumer = handstamp_inbox.consumer AND d.event_key = handstamp_inbox.key AND d.closed_at IS NULL
               AND d.reason <> 'stored')",
)];

/// An SQLite `rowid`, starting at 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rowid(i64);

/// The size and last `rowid` of a range, and its expired keys.
struct Counted {
    walked: i64,
    end: Option<i64>,
    count: i64,
    youngest: Option<i32>,
    oldest: Option<i32>,
}

impl FromRow<'_, SqliteRow> for Counted {
    fn from_row(row: &SqliteRow) -> sqlx::Result<Self> {
        Ok(Self {
            walked: row.try_get(0)?,
            end: row.try_get(1)?,
            count: row.try_get(2)?,
            youngest: row.try_get(3)?,
            oldest: row.try_get(4)?,
        })
    }
}

impl SweepStore for Sqlite {
    type Place = Rowid;

    async fn sweep(
        connection: &mut SqliteConnection,
        scope: &Scope,
        &from: &Rowid,
    ) -> sqlx::Result<Swept<Rowid>> {
        let Scope { consumer, horizon, limit, part } = scope;
        let stretch = (STRETCH / i64::from(part.get())).max(1);
        let (walked, end, cut): (i64, Option<i64>, Option<i64>) = sqlx::query_as(STRETCH_AHEAD)
            .bind(from.0)
            .bind(stretch)
            .bind(consumer.0)
            .bind(horizon.0)
            .bind(limit.get())
            .fetch_one(&mut *connection)
            .await?;
        let place = cut.or(end).map_or(from, Rowid);
        let youngest: Option<i32> = sqlx::query_scalar(expand!(
            "SELECT max(at) FROM handstamp_inbox NOT INDEXED
             WHERE rowid > ? AND rowid <= ? AND consumer = ? AND at < ? AND NOT {is_retained}",
            RETAINED
        ))
        .bind(from.0)
        .bind(place.0)
        .bind(consumer.0)
        .bind(horizon.0)
        .fetch_one(&mut *connection)
        .await?;
        // Scan by `rowid`. Using the primary key would read all of the consumer's keys.
        let deleted = sqlx::query(expand!(
            "DELETE FROM handstamp_inbox NOT INDEXED
             WHERE rowid > ? AND rowid <= ? AND consumer = ? AND at < ? AND NOT {is_retained}",
            RETAINED
        ))
        .bind(from.0)
        .bind(place.0)
        .bind(consumer.0)
        .bind(horizon.0)
        .execute(&mut *connection)
        .await?;
        let oldest: Option<i32> = sqlx::query_scalar(
            "SELECT min(at) FROM handstamp_inbox NOT INDEXED
             WHERE rowid > ? AND rowid <= ? AND consumer = ? AND at >= ?",
        )
        .bind(from.0)
        .bind(place.0)
        .bind(consumer.0)
        .bind(horizon.0)
        .fetch_one(connection)
        .await?;
        Ok(Swept {
            deleted: deleted.rows_affected(),
            youngest: youngest.map(ProcessedAt),
            oldest: oldest.map(ProcessedAt),
            place,
            ended: cut.is_none() && walked < stretch,
        })
    }

    async fn count_expired(
        connection: &mut SqliteConnection,
        scope: &Scope,
        &from: &Rowid,
    ) -> sqlx::Result<Swept<Rowid>> {
        let Counted { walked, end, count, youngest, oldest } = sqlx::query_as(expand!(
            "WITH walked AS MATERIALIZED (
                 SELECT rowid AS place, consumer, at, consumer = ?3 AND at < ?4 AND NOT {is_retained} AS expired
                 FROM handstamp_inbox WHERE rowid > ?1 ORDER BY rowid LIMIT ?2
             )
             SELECT count(*), max(place), count(*) FILTER (WHERE expired),
                    max(at) FILTER (WHERE expired), min(at) FILTER (WHERE consumer = ?3 AND at >= ?4)
             FROM walked",
            RETAINED
        ))
        .bind(from.0)
        .bind(STRETCH)
        .bind(scope.consumer.0)
        .bind(scope.horizon.0)
        .fetch_one(connection)
        .await?;
        Ok(Swept {
            deleted: count.unsigned_abs(),
            youngest: youngest.map(ProcessedAt),
            oldest: oldest.map(ProcessedAt),
            place: end.map_or(from, Rowid),
            ended: walked < STRETCH,
        })
    }
}

/// Reads the next range's row count, its last `rowid`, and the `rowid` at which the limit is reached, if it is.
const STRETCH_AHEAD: &str = "
WITH walked AS MATERIALIZED (
    SELECT rowid AS place, consumer, at FROM handstamp_inbox WHERE rowid > ?1 ORDER BY rowid LIMIT ?2
), expired AS (
    SELECT place FROM walked WHERE consumer = ?3 AND at < ?4 ORDER BY place LIMIT ?5
)
SELECT (SELECT count(*) FROM walked), (SELECT max(place) FROM walked),
       (SELECT max(place) FROM expired HAVING count(*) = ?5)";
