use sqlx::PgConnection;

use super::server::citus;
use crate::store::consumers::ConsumerId;
use crate::store::inbox_stats::KeyCount;
use crate::store::schema::{query_as, query_scalar};
use crate::store::sweep::ProcessedAt;

pub(super) async fn key_counts(
    connection: &mut PgConnection,
    pages: u32,
) -> sqlx::Result<(bool, Vec<KeyCount>)> {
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
