//! The writes never wait for a synchronous standby. Otherwise each would leave a backend waiting while that is down.

use sqlx::{PgConnection, Postgres};
use uuid::Uuid;

use super::StatusStore;
use super::heartbeats::MessageCounts;
use super::inbox_stats::KeyCount;
use crate::db::schema::{query, query_as, query_scalar};
use crate::db::{ConsumerId, Fragments, citus, expand};
use crate::keys::ProcessedAt;

/// Finds the `sequence` of a status. PostgreSQL's JSON operators would fail on an error text with a null character.
const SEQUENCE_PATTERN: &str = r#""sequence":([0-9]+)"#;

const ACTIVITY: Fragments = &[(
    "on_conflict_add",
    "ON CONFLICT (consumer, at) DO UPDATE
     SET applied = a.applied + excluded.applied, duplicates = a.duplicates + excluded.duplicates,
         failed = a.failed + excluded.failed, parked = a.parked + excluded.parked,
         filtered = a.filtered + excluded.filtered, tombstones = a.tombstones + excluded.tombstones",
)];

impl StatusStore for Postgres {
    async fn write_heartbeats(
        connection: &mut PgConnection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> sqlx::Result<()> {
        let counts =
            |of: fn(&MessageCounts) -> i64| rows.iter().map(|(_, totals, _)| of(totals)).collect::<Vec<_>>();
        // All parts of a statement share one snapshot, so `previous` is the row before the upsert. Workers lock the buckets in
        // one order. A write that timed out can arrive after a later one, so the sequence must not fall.
        let write = expand!(
            "WITH written AS (
                 INSERT INTO handstamp.heartbeats AS h
                     (worker, seen_at, consumer, applied, duplicates, failed, parked, status, filtered, tombstones)
                 SELECT $1, floor(extract(epoch FROM now())), * FROM unnest($2, $3, $4, $5, $6, $7, $9, $10)
                 ON CONFLICT (consumer, worker) DO UPDATE
                 SET seen_at = excluded.seen_at, applied = excluded.applied, duplicates = excluded.duplicates,
                     failed = excluded.failed, parked = excluded.parked, status = excluded.status,
                     filtered = excluded.filtered, tombstones = excluded.tombstones
                 WHERE (substring(excluded.status, $8)::int8 < substring(h.status, $8)::int8) IS NOT TRUE
                 RETURNING *
             ), bucket AS (
                 INSERT INTO handstamp.activity AS a (consumer, at, applied, duplicates, failed, parked, filtered, tombstones)
                 SELECT consumer, w.seen_at / 10 * 10, w.applied - coalesce(previous.applied, 0),
                        w.duplicates - coalesce(previous.duplicates, 0), w.failed - coalesce(previous.failed, 0),
                        w.parked - coalesce(previous.parked, 0), w.filtered - coalesce(previous.filtered, 0),
                        w.tombstones - coalesce(previous.tombstones, 0)
                 FROM written w LEFT JOIN handstamp.heartbeats previous USING (consumer, worker)
                 WHERE w.applied + w.duplicates + w.failed + w.parked + w.filtered + w.tombstones
                       > coalesce(previous.applied + previous.duplicates + previous.failed + previous.parked
                                  + previous.filtered + previous.tombstones, 0)
                 ORDER BY consumer {on_conflict_add}
             ) SELECT set_config('synchronous_commit', CASE WHEN $7[1] ~ $8 THEN 'local' ELSE 'off' END, true)",
            ACTIVITY
        );
        query(write)
            .bind(worker)
            .bind(rows.iter().map(|(consumer, ..)| consumer.0).collect::<Vec<_>>())
            .bind(counts(|totals| totals.applied))
            .bind(counts(|totals| totals.duplicates))
            .bind(counts(|totals| totals.failed))
            .bind(counts(|totals| totals.parked))
            .bind(rows.iter().map(|(.., status)| status.as_str()).collect::<Vec<_>>())
            .bind(SEQUENCE_PATTERN)
            .bind(counts(|totals| totals.filtered))
            .bind(counts(|totals| totals.tombstones))
            .execute(connection)
            .await
            .map(drop)
    }

    async fn add_activity(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        let add = query(expand!(
            "INSERT INTO handstamp.activity AS a (consumer, at, applied, duplicates, failed, parked, filtered, tombstones)
             VALUES ($1, floor(extract(epoch FROM now()))::int8 / 10 * 10, $2, $3, $4, $5, $6, $7) {on_conflict_add}
             RETURNING set_config('synchronous_commit', 'off', true)",
            ACTIVITY
        ));
        let MessageCounts { applied, duplicates, failed, parked, filtered, tombstones } = counts;
        add.bind(consumer.0)
            .bind(applied)
            .bind(duplicates)
            .bind(failed)
            .bind(parked)
            .bind(filtered)
            .bind(tombstones)
            .execute(connection)
            .await
            .map(drop)
    }

    async fn key_counts(connection: &mut PgConnection, pages: u32) -> sqlx::Result<(bool, Vec<KeyCount>)> {
        let shards = citus::inbox_size(connection).await?;
        let percent: f64 = query_scalar(
            "SELECT LEAST(100, 100 * $1::float8
                 / GREATEST(1, (coalesce($2::int8, pg_relation_size('handstamp.inbox')) + by_day.size)
                               / current_setting('block_size')::int8))
             FROM (SELECT coalesce(sum(pg_relation_size(relid)), 0)::int8 AS size
                   FROM pg_partition_tree('handstamp.inbox_by_day')) AS by_day",
        )
        .bind(f64::from(pages))
        .bind(shards)
        .fetch_one(&mut *connection)
        .await?;
        // `TABLESAMPLE SYSTEM` reads only the sampled pages.
        let rows: Vec<(i16, i64, Option<i32>)> = query_as(
            "SELECT consumer, round(count(*) * 100 / $1::float8)::int8, min(at)
             FROM (SELECT consumer, at FROM handstamp.inbox TABLESAMPLE SYSTEM ($1::float8)
                   UNION ALL
                   SELECT consumer, at FROM handstamp.inbox_by_day TABLESAMPLE SYSTEM ($1::float8)) AS drawn
             GROUP BY consumer",
        )
        .bind(percent)
        .fetch_all(connection)
        .await?;
        let counts = rows.into_iter().map(|(consumer, keys, oldest)| KeyCount {
            consumer: ConsumerId(consumer),
            keys: keys.unsigned_abs(),
            oldest: oldest.map(ProcessedAt),
        });
        Ok((percent >= 100.0, counts.collect()))
    }
}
