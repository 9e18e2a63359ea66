use sqlx::postgres::PgRow;
use sqlx::{PgConnection, Postgres, Row as _};

use crate::store::consumers::ConsumerId;
use crate::store::progress::{
    self, Listed, Progress, ProgressStore, Remembered, Save, StoredKnown, StoredRestarts, TrackedPartition,
    multirange,
};
use crate::store::schema::{query, query_as, query_scalar};
use handstamp_flow::ProcessedOffsets;

impl ProgressStore for Postgres {
    async fn progress(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<Vec<Progress>> {
        let rows = query(
            "SELECT topic, partition, cluster, topic_id, incarnation, next, passed, floor, log_end, anchor,
                    started, starts, crashed, crashes, handled_by
             FROM handstamp.progress WHERE consumer = $1 AND topic = $2 ORDER BY partition",
        )
        .bind(consumer.0)
        .bind(topic)
        .fetch_all(connection)
        .await?;
        rows.iter().map(progress).collect()
    }

    async fn create_progress(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        next: i64,
    ) -> sqlx::Result<()> {
        query(
            "INSERT INTO handstamp.progress (consumer, topic, partition, cluster, topic_id, next, skipped)
             VALUES ($1, $2, $3, $4, $5, $6, int8multirange(int8range(0, $6)))
             ON CONFLICT DO NOTHING",
        )
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(next)
        .execute(connection)
        .await?;
        Ok(())
    }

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
        .bind(saves.iter().map(|save| save.tracking.anchor.map(progress::encode_anchor)).collect::<Vec<_>>())
        .fetch_all(connection)
        .await?;
        Ok((1..).take(saves.len()).map(|n| written.contains(&(n,))).collect())
    }

    async fn remember_restarts(connection: &mut PgConnection, rows: &[Remembered]) -> sqlx::Result<()> {
        lock_in_order(connection, rows.iter().map(|row| (row.consumer, &*row.partition))).await?;
        let stored: Vec<_> = rows.iter().map(|row| progress::stored(&row.restarts)).collect();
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
        .bind(stored.iter().map(|stored| stored.0).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.1).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.2).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.3).collect::<Vec<_>>())
        .bind(stored.iter().map(|stored| stored.4).collect::<Vec<_>>())
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn known_offsets(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
    ) -> sqlx::Result<Option<ProcessedOffsets>> {
        let known: Option<StoredKnown> = query_as(
            "SELECT passed, ahead::text, skipped::text, log_end FROM handstamp.progress
             WHERE consumer = $1 AND topic = $2 AND partition = $3 AND cluster = $4 AND topic_id = $5 FOR UPDATE",
        )
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .fetch_optional(connection)
        .await?;
        known.map(progress::known).transpose()
    }

    async fn uncount_start(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
    ) -> sqlx::Result<()> {
        let update = query(
            "UPDATE handstamp.progress SET starts = 0
             WHERE consumer = $1 AND topic = $2 AND partition = $3 AND starts > 0",
        );
        update
            .bind(consumer.0)
            .bind(&*partition.topic)
            .bind(partition.partition)
            .execute(connection)
            .await
            .map(drop)
    }

    async fn adopt_topic_id(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        topic: &TrackedPartition,
    ) -> sqlx::Result<()> {
        for update in [
            "UPDATE handstamp.progress SET topic_id = $4 WHERE consumer = $1 AND topic = $2 AND cluster = $3 AND topic_id = $5",
            "UPDATE handstamp.caught_up SET topic_id = $4 WHERE consumer = $1 AND topic = $2 AND cluster = $3 AND topic_id = $5",
            "UPDATE handstamp.dead_letters SET topic_id = $4 WHERE consumer = $1 AND topic = $2 AND cluster = $3 AND topic_id = $5",
        ] {
            let update = query(update).bind(consumer.0).bind(&*topic.topic).bind(&*topic.cluster);
            update.bind(topic.topic_id).bind(uuid::Uuid::nil()).execute(&mut *connection).await?;
        }
        Ok(())
    }

    async fn reset_progress(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        next: i64,
        known: &ProcessedOffsets,
    ) -> sqlx::Result<()> {
        query(
            "INSERT INTO handstamp.progress AS p (consumer, topic, partition, cluster, topic_id, next, floor, passed, ahead, skipped)
             VALUES ($1, $2, $3, $4, $5, $6, $6, $7, $8::text::int8multirange, $9::text::int8multirange)
             ON CONFLICT (consumer, topic, partition) DO UPDATE
             SET cluster = $4, topic_id = $5, next = $6, floor = $6, passed = excluded.passed, ahead = excluded.ahead,
                 skipped = excluded.skipped, log_end = NULL, incarnation = p.incarnation + 1,
                 anchor = CASE WHEN p.cluster = $4 AND p.topic_id = $5 THEN p.anchor END,
                 started = NULL, starts = 0, crashed = NULL, crashes = 0, handled_by = NULL, updated_at = now()",
        )
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(next)
        .bind(known.passed.0)
        .bind(multirange(&known.ahead))
        .bind(multirange(&known.skipped))
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn has_dropped_letters(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        from: i64,
    ) -> sqlx::Result<bool> {
        query_scalar(
            r#"SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                              WHERE consumer = $1 AND topic = $2 AND partition = $3 AND "offset" >= $4 AND outcome = 'dropped')"#,
        )
        .bind(consumer.0).bind(&*partition.topic).bind(partition.partition).bind(from).fetch_one(connection).await
    }

    async fn detach_from_log(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        log_end: i64,
    ) -> sqlx::Result<()> {
        query("UPDATE handstamp.progress SET anchor = NULL WHERE consumer = $1 AND topic = $2 AND partition = $3")
        .bind(consumer.0).bind(&*partition.topic).bind(partition.partition).execute(&mut *connection).await?;
        query(
            r#"UPDATE handstamp.dead_letters AS d SET cluster = d.cluster || ' before reset ' || p.incarnation
               FROM handstamp.progress p
               WHERE p.consumer = $1 AND p.topic = $2 AND p.partition = $3 AND d.consumer = $1 AND d.topic = $2
                 AND d.partition = $3 AND d.cluster = $4 AND d.topic_id = $5 AND d."offset" >= $6"#,
        )
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(&*partition.cluster)
        .bind(partition.topic_id)
        .bind(log_end)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn note_log_end(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        partition: &TrackedPartition,
        log_end: i64,
    ) -> sqlx::Result<()> {
        query(
            "UPDATE handstamp.progress SET log_end = LEAST(log_end, $5)
             WHERE consumer = $1 AND topic = $2 AND partition = $3 AND incarnation = $4",
        )
        .bind(consumer.0)
        .bind(&*partition.topic)
        .bind(partition.partition)
        .bind(partition.incarnation)
        .bind(log_end)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn progress_rested(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<Option<i64>> {
        query_scalar(
            "SELECT extract(epoch FROM now() - max(updated_at))::int8
             FROM handstamp.progress WHERE consumer = $1 AND topic = $2",
        )
        .bind(consumer.0)
        .bind(topic)
        .fetch_one(connection)
        .await
    }

    async fn drop_progress(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<u64> {
        query("DELETE FROM handstamp.caught_up WHERE consumer = $1 AND topic = $2")
            .bind(consumer.0)
            .bind(topic)
            .execute(&mut *connection)
            .await?;
        let dropped = query("DELETE FROM handstamp.progress WHERE consumer = $1 AND topic = $2")
            .bind(consumer.0)
            .bind(topic)
            .execute(connection)
            .await?;
        Ok(dropped.rows_affected())
    }

    async fn all_progress(connection: &mut PgConnection) -> sqlx::Result<Vec<Listed>> {
        let rows = query(
            "SELECT c.name, extract(epoch FROM p.updated_at)::int8 AS updated_at, p.topic, p.partition, p.cluster,
                    p.topic_id, p.incarnation, p.next, p.passed, p.floor, p.log_end, p.started, p.starts, p.crashed, p.crashes,
                    p.handled_by, p.anchor
             FROM handstamp.progress p JOIN handstamp.consumers c ON c.id = p.consumer
             ORDER BY c.name, p.topic, p.partition",
        )
        .fetch_all(connection)
        .await?;
        rows.iter().map(listed).collect()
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

fn progress(row: &PgRow) -> sqlx::Result<Progress> {
    let partition = TrackedPartition {
        topic: row.try_get::<String, _>("topic")?.into(),
        partition: row.try_get("partition")?,
        cluster: row.try_get::<String, _>("cluster")?.into(),
        topic_id: row.try_get("topic_id")?,
        incarnation: row.try_get("incarnation")?,
    };
    let restarts: StoredRestarts = (
        row.try_get("started")?,
        row.try_get("starts")?,
        row.try_get("crashed")?,
        row.try_get("crashes")?,
        row.try_get("handled_by")?,
    );
    Ok(Progress {
        partition,
        next: row.try_get("next")?,
        passed: row.try_get("passed")?,
        floor: row.try_get("floor")?,
        log_end: row.try_get("log_end")?,
        anchor: progress::decode_anchor(row.try_get("anchor")?),
        restarts: progress::restarts(restarts),
    })
}

fn listed(row: &PgRow) -> sqlx::Result<Listed> {
    Ok(Listed {
        consumer: row.try_get("name")?,
        progress: progress(row)?,
        updated_at: row.try_get("updated_at")?,
    })
}
