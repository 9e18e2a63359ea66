use sqlx::{PgConnection, Postgres};

use super::{ProgressStore, RestartUpdate, Save, StoredRestarts};
use crate::db::ConsumerId;
use crate::db::schema::{query, query_as};
use crate::transaction::tracking::{self, multirange};
use handstamp_core::partition::TrackedPartition;

impl ProgressStore for Postgres {
    async fn save_progress(connection: &mut PgConnection, saves: &[Save]) -> sqlx::Result<Vec<bool>> {
        let column = |of: fn(&Save) -> i64| saves.iter().map(of).collect::<Vec<_>>();
        let text = |of: fn(&TrackedPartition) -> &str| {
            saves.iter().map(|save| of(&save.tracking.partition)).collect::<Vec<_>>()
        };
        let number = |of: fn(&TrackedPartition) -> i32| {
            saves.iter().map(|save| of(&save.tracking.partition)).collect::<Vec<_>>()
        };
        lock_in_order(connection, saves.iter().map(|save| (save.consumer, &*save.tracking.partition)))
            .await?;
        let written: Vec<(i64,)> = query_as(
            "UPDATE handstamp.progress AS p
             SET next = GREATEST(p.next, w.watermark), passed = GREATEST(p.passed, w.watermark),
                 ahead = p.ahead - int8multirange(int8range(NULL, GREATEST(p.next, w.watermark))),
                 anchor = GREATEST(p.anchor, w.anchor), updated_at = now()
             FROM unnest($1::int2[], $2::text[], $3::int4[], $4::text[], $5::uuid[], $6::int4[], $7::int8[],
                         $8::int8[], $9::text[], $10::bytea[]) WITH ORDINALITY
               AS w (consumer, topic, partition, cluster, topic_id, incarnation, watermark, acknowledged, relied, anchor, n)
             WHERE p.consumer = w.consumer AND p.topic = w.topic AND p.partition = w.partition
               AND p.cluster = w.cluster AND p.topic_id = w.topic_id AND p.incarnation = w.incarnation
               AND p.next >= w.acknowledged
               AND p.ahead + int8multirange(int8range(NULL, p.next)) @> w.relied::int8multirange
             RETURNING w.n",
        )
        .bind(saves.iter().map(|save| save.consumer.0).collect::<Vec<_>>())
        .bind(text(|partition| &partition.topic))
        .bind(number(|partition| partition.partition))
        .bind(text(|partition| &partition.cluster))
        .bind(saves.iter().map(|save| save.tracking.partition.topic_id).collect::<Vec<_>>())
        .bind(number(|partition| partition.incarnation))
        .bind(column(|save| save.tracking.watermark))
        .bind(column(|save| save.tracking.acknowledged))
        .bind(saves.iter().map(|save| multirange(&save.tracking.ahead.relied)).collect::<Vec<_>>())
        .bind(saves.iter().map(|save| save.tracking.anchor.map(tracking::encode_anchor)).collect::<Vec<_>>())
        .fetch_all(connection)
        .await?;
        Ok((1..).take(saves.len()).map(|n| written.contains(&(n,))).collect())
    }

    async fn save_restarts(connection: &mut PgConnection, rows: &[RestartUpdate]) -> sqlx::Result<()> {
        lock_in_order(connection, rows.iter().map(|row| (row.consumer, &*row.partition))).await?;
        let stored: Vec<_> = rows.iter().map(|row| StoredRestarts::from(&row.restarts)).collect();
        query(
            "UPDATE handstamp.progress AS p
             SET started = r.started, starts = r.starts, crashed = r.crashed, crashes = r.crashes,
                 handled_by = r.handled_by
             FROM unnest($1::int2[], $2::text[], $3::int4[], $4::int4[], $5::int8[], $6::int4[], $7::int8[], $8::int4[],
                         $9::int8[])
               AS r (consumer, topic, partition, incarnation, started, starts, crashed, crashes, handled_by)
             WHERE p.consumer = r.consumer AND p.topic = r.topic AND p.partition = r.partition
               AND p.incarnation = r.incarnation",
        )
        .bind(rows.iter().map(|row| row.consumer.0).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| &*row.partition.topic).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.partition.partition).collect::<Vec<_>>())
        .bind(rows.iter().map(|row| row.partition.incarnation).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.started).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.starts).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.crashed).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.crashes).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.handled_by).collect::<Vec<_>>())
        .execute(connection)
        .await?;
        Ok(())
    }
}

/// Locks several rows in the guard's order. An UPDATE takes them in the order of its plan, and could deadlock with a
/// transaction of several partitions.
async fn lock_in_order<'a>(
    connection: &mut PgConnection,
    rows: impl Iterator<Item = (ConsumerId, &'a TrackedPartition)>,
) -> sqlx::Result<()> {
    let (consumers, (topics, partitions)): (Vec<_>, (Vec<_>, Vec<_>)) =
        rows.map(|(consumer, tracked)| (consumer.0, (&*tracked.topic, tracked.partition))).unzip();
    if consumers.len() > 1 {
        let lock = query(
            "SELECT FROM handstamp.progress
             WHERE (consumer, topic, partition) IN (SELECT * FROM unnest($1::int2[], $2::text[], $3::int4[]))
             ORDER BY consumer, topic, partition FOR NO KEY UPDATE",
        );
        lock.bind(consumers).bind(topics).bind(partitions).execute(connection).await?;
    }
    Ok(())
}
