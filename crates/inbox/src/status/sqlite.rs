use sqlx::{Connection, Sqlite, SqliteConnection, query};
use uuid::Uuid;

use super::StatusStore;
use super::heartbeats::MessageCounts;
use super::inbox_stats::KeyCount;
use crate::db::{ConsumerId, sql};
use crate::keys::ProcessedAt;

async fn write_heartbeat(
    connection: &mut SqliteConnection,
    consumer: ConsumerId,
    worker: Uuid,
    totals: MessageCounts,
    status: &str,
) -> sqlx::Result<()> {
    let mut transaction = connection.begin_with("BEGIN IMMEDIATE").await?;
    let previous: Option<MessageCounts> = sql("
        SELECT -applied, -duplicates, -failed, -parked, -filtered, -tombstones FROM handstamp.heartbeats
        WHERE consumer = $1 AND worker = $2")
    .bind(consumer.0)
    .bind(worker)
    .fetch_optional(&mut *transaction)
    .await?;
    let growth = totals + previous.unwrap_or_default();
    let MessageCounts { applied, duplicates, failed, parked, filtered, tombstones } = growth;
    if applied + duplicates + failed + parked + filtered + tombstones > 0 {
        Sqlite::add_activity(&mut transaction, consumer, growth).await?;
    }
    query(
        "INSERT OR REPLACE INTO handstamp_heartbeats
             (consumer, worker, seen_at, applied, duplicates, failed, parked, status, filtered, tombstones)
         VALUES (?1, ?2, unixepoch(), ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
    )
    .bind(consumer.0)
    .bind(worker)
    .bind(totals.applied)
    .bind(totals.duplicates)
    .bind(totals.failed)
    .bind(totals.parked)
    .bind(status)
    .bind(totals.filtered)
    .bind(totals.tombstones)
    .execute(&mut *transaction)
    .await?;
    transaction.commit().await
}

impl StatusStore for Sqlite {
    async fn write_heartbeats(
        connection: &mut SqliteConnection,
        worker: Uuid,
        rows: &[(ConsumerId, MessageCounts, String)],
    ) -> sqlx::Result<()> {
        for (consumer, totals, status) in rows {
            write_heartbeat(connection, *consumer, worker, *totals, status).await?;
        }
        Ok(())
    }

    async fn add_activity(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        counts: MessageCounts,
    ) -> sqlx::Result<()> {
        let add = query(
            "INSERT INTO handstamp_activity (consumer, at, applied, duplicates, failed, parked, filtered, tombstones)
             VALUES (?1, unixepoch() / 10 * 10, ?2, ?3, ?4, ?5, ?6, ?7) ON CONFLICT (consumer, at) DO UPDATE
             SET applied = applied + ?2, duplicates = duplicates + ?3, failed = failed + ?4, parked = parked + ?5,
                 filtered = filtered + ?6, tombstones = tombstones + ?7",
        );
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

    async fn key_counts(connection: &mut SqliteConnection, _: u32) -> sqlx::Result<(bool, Vec<KeyCount>)> {
        // Readers block no writer in WAL mode, so a full scan is acceptable.
        let rows: Vec<(i16, i64, Option<i32>)> =
            sqlx::query_as("SELECT consumer, count(*), min(at) FROM handstamp_inbox GROUP BY consumer")
                .fetch_all(connection)
                .await?;
        let counts = rows.into_iter().map(|(consumer, keys, oldest)| KeyCount {
            consumer: ConsumerId(consumer),
            keys: keys.unsigned_abs(),
            oldest: oldest.map(ProcessedAt),
        });
        Ok((true, counts.collect()))
    }
}
