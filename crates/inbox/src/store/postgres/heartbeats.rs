//! These writes commit asynchronously. Otherwise each would leave a backend waiting while a synchronous standby is
//! down.

use sqlx::{PgConnection, Postgres};
use uuid::Uuid;

use crate::store::consumers::ConsumerId;
use crate::store::heartbeats::{ActivityRow, HeartbeatStore, MessageCounts};
use crate::store::schema::{query, query_as};

/// Adds rows of counts to their activity buckets.
macro_rules! add_activity {
    ($rows:literal) => {
        concat!(
            "INSERT INTO handstamp.activity AS a (consumer, at, applied, duplicates, failed, parked) ",
            $rows,
            " ON CONFLICT (consumer, at) DO UPDATE
              SET applied = a.applied + excluded.applied, duplicates = a.duplicates + excluded.duplicates,
                  failed = a.failed + excluded.failed, parked = a.parked + excluded.parked"
        )
    };
}

impl HeartbeatStore for Postgres {
    async fn write_heartbeat(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        worker: Uuid,
        totals: MessageCounts,
        status: &str,
    ) -> sqlx::Result<()> {
        // All parts of a statement share one snapshot, so `previous` is the row before the upsert.
        query(
            concat!(
                "WITH heartbeat AS (
                     INSERT INTO handstamp.heartbeats (consumer, worker, seen_at, applied, duplicates, failed, parked, status)
                     VALUES ($1, $2, floor(extract(epoch FROM now())), $3, $4, $5, $6, $7)
                     ON CONFLICT (consumer, worker) DO UPDATE
                     SET seen_at = excluded.seen_at, applied = $3, duplicates = $4, failed = $5, parked = $6, status = $7
                     RETURNING seen_at
                 ), bucket AS (",
                add_activity!(
                    "SELECT $1, heartbeat.seen_at / 10 * 10, $3 - coalesce(previous.applied, 0), $4 - coalesce(previous.duplicates, 0),
                            $5 - coalesce(previous.failed, 0), $6 - coalesce(previous.parked, 0)
                     FROM heartbeat LEFT JOIN handstamp.heartbeats previous ON previous.consumer = $1 AND previous.worker = $2
                     WHERE $3 + $4 + $5 + $6 > coalesce(previous.applied + previous.duplicates + previous.failed + previous.parked, 0)"
                ),
                ") SELECT set_config('synchronous_commit', 'off', true)"
            ),
        )
        .bind(consumer.0).bind(worker).bind(totals.applied).bind(totals.duplicates).bind(totals.failed).bind(totals.parked).bind(status)
        .execute(connection).await?;
        Ok(())
    }

    async fn add_activity(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        let add = query(concat!(
            add_activity!("VALUES ($1, floor(extract(epoch FROM now()))::int8 / 10 * 10, $2, $3, $4, $5)"),
            " RETURNING set_config('synchronous_commit', 'off', true)"
        ));
        let MessageCounts { applied, duplicates, failed, parked } = counts;
        add.bind(consumer.0)
            .bind(applied)
            .bind(duplicates)
            .bind(failed)
            .bind(parked)
            .execute(connection)
            .await
            .map(drop)
    }

    async fn prune_heartbeats(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        heartbeat_age: i64,
        activity_age: i64,
    ) -> sqlx::Result<()> {
        query(
            "WITH heartbeats AS (
                 DELETE FROM handstamp.heartbeats WHERE consumer = $1 AND seen_at < extract(epoch FROM now())::int8 - $2
             ), buckets AS (
                 DELETE FROM handstamp.activity WHERE consumer = $1 AND at < extract(epoch FROM now())::int8 - $3
             )
             SELECT set_config('synchronous_commit', 'off', true)",
        )
        .bind(consumer.0).bind(heartbeat_age).bind(activity_age).execute(connection).await?;
        Ok(())
    }

    async fn heartbeats(
        connection: &mut PgConnection,
        max_age: i64,
    ) -> sqlx::Result<Vec<(i16, i64, String)>> {
        query_as(
            "SELECT consumer, age, status
             FROM (SELECT consumer, worker, status, floor(extract(epoch FROM now()))::int8 - seen_at AS age,
                          rank() OVER (PARTITION BY consumer ORDER BY seen_at DESC) AS place
                   FROM handstamp.heartbeats) AS ranked
             WHERE age < $1 OR place = 1 ORDER BY age, worker DESC",
        )
        .bind(max_age)
        .fetch_all(connection)
        .await
    }

    async fn truncated_partitions(connection: &mut PgConnection) -> sqlx::Result<Vec<(i16, String, i32)>> {
        query_as("SELECT consumer, topic, partition FROM handstamp.progress WHERE log_end IS NOT NULL")
            .fetch_all(connection)
            .await
    }

    async fn activity(
        connection: &mut PgConnection,
        step: i64,
        intervals: i64,
    ) -> sqlx::Result<Vec<ActivityRow>> {
        query_as(
            "SELECT consumer, (at - since) / $1, sum(applied)::int8, sum(duplicates)::int8, sum(failed)::int8, sum(parked)::int8
             FROM handstamp.activity, (SELECT (floor(extract(epoch FROM now()))::int8 / $1 + 1 - $2) * $1 AS since) AS bounds
             WHERE at >= since GROUP BY 1, 2",
        )
        .bind(step).bind(intervals).fetch_all(connection).await
    }
}
