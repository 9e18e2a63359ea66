use sqlx::{Connection, Sqlite, SqliteConnection, query, query_as};
use uuid::Uuid;

use crate::store::consumers::ConsumerId;
use crate::store::heartbeats::{ActivityRow, HeartbeatStore, MessageCounts};

impl HeartbeatStore for Sqlite {
    async fn write_heartbeat(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        worker: Uuid,
        totals: MessageCounts,
        status: &str,
    ) -> sqlx::Result<()> {
        let mut transaction = connection.begin_with("BEGIN IMMEDIATE").await?;
        let previous: Option<(i64, i64, i64, i64)> = query_as(
            "SELECT -applied, -duplicates, -failed, -parked FROM handstamp_heartbeats WHERE consumer = ?1 AND worker = ?2",
        )
        .bind(consumer.0).bind(worker).fetch_optional(&mut *transaction).await?;
        let (applied, duplicates, failed, parked) = previous.unwrap_or_default();
        let growth = totals + MessageCounts { applied, duplicates, failed, parked };
        if growth.applied + growth.duplicates + growth.failed + growth.parked > 0 {
            Self::add_activity(&mut transaction, consumer, growth).await?;
        }
        query(
            "INSERT OR REPLACE INTO handstamp_heartbeats (consumer, worker, seen_at, applied, duplicates, failed, parked, status)
             VALUES (?1, ?2, unixepoch(), ?3, ?4, ?5, ?6, ?7)",
        )
        .bind(consumer.0).bind(worker).bind(totals.applied).bind(totals.duplicates).bind(totals.failed).bind(totals.parked).bind(status)
        .execute(&mut *transaction).await?;
        transaction.commit().await
    }

    async fn add_activity(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        let add = query(
            "INSERT INTO handstamp_activity (consumer, at, applied, duplicates, failed, parked)
             VALUES (?1, unixepoch() / 10 * 10, ?2, ?3, ?4, ?5) ON CONFLICT (consumer, at) DO UPDATE
             SET applied = applied + ?2, duplicates = duplicates + ?3, failed = failed + ?4, parked = parked + ?5",
        );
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
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        heartbeat_age: i64,
        activity_age: i64,
    ) -> sqlx::Result<()> {
        query(
            "DELETE FROM handstamp_heartbeats WHERE consumer = ?1 AND seen_at < unixepoch() - ?2;
             DELETE FROM handstamp_activity WHERE consumer = ?1 AND at < unixepoch() - ?3",
        )
        .bind(consumer.0)
        .bind(heartbeat_age)
        .bind(activity_age)
        .execute(connection)
        .await?;
        Ok(())
    }

    async fn heartbeats(
        connection: &mut SqliteConnection,
        max_age: i64,
    ) -> sqlx::Result<Vec<(i16, i64, String)>> {
        query_as(
            "SELECT consumer, age, status
             FROM (SELECT consumer, worker, status, unixepoch() - seen_at AS age,
                          rank() OVER (PARTITION BY consumer ORDER BY seen_at DESC) AS place
                   FROM handstamp_heartbeats)
             WHERE age < ?1 OR place = 1 ORDER BY age, worker DESC",
        )
        .bind(max_age)
        .fetch_all(connection)
        .await
    }

    async fn truncated_partitions(
        connection: &mut SqliteConnection,
    ) -> sqlx::Result<Vec<(i16, String, i32)>> {
        query_as("SELECT consumer, topic, partition FROM handstamp_progress WHERE log_end IS NOT NULL")
            .fetch_all(connection)
            .await
    }

    async fn activity(
        connection: &mut SqliteConnection,
        step: i64,
        intervals: i64,
    ) -> sqlx::Result<Vec<ActivityRow>> {
        query_as(
            "SELECT consumer, (at - since) / ?1, sum(applied), sum(duplicates), sum(failed), sum(parked)
             FROM handstamp_activity, (SELECT (unixepoch() / ?1 + 1 - ?2) * ?1 AS since)
             WHERE at >= since GROUP BY 1, 2",
        )
        .bind(step)
        .bind(intervals)
        .fetch_all(connection)
        .await
    }
}
