use sqlx::{Sqlite, SqliteConnection};

use crate::store::consumers::ConsumerId;
use crate::store::results::ResultStore;
use crate::store::sweep::ProcessedAt;
use handstamp_flow::Fingerprint;

impl ResultStore for Sqlite {
    async fn write_result(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        key: &[u8],
        result: &str,
    ) -> sqlx::Result<bool> {
        let written = sqlx::query(
            "INSERT INTO handstamp_results (at, consumer, event_key, result)
             SELECT at, consumer, key, ?3 FROM handstamp_inbox WHERE consumer = ?1 AND key = ?2
             ON CONFLICT (consumer, event_key) DO UPDATE SET at = excluded.at, result = excluded.result",
        )
        .bind(consumer.0)
        .bind(key)
        .bind(result)
        .execute(connection)
        .await?;
        Ok(written.rows_affected() == 1)
    }

    async fn read_result(
        connection: &mut SqliteConnection,
        consumer: &str,
        key: &[u8],
        fingerprint: Fingerprint,
    ) -> sqlx::Result<Option<String>> {
        sqlx::query_scalar(
            "SELECT r.result FROM handstamp_results r JOIN handstamp_consumers c ON c.id = r.consumer
             WHERE c.name = ?1 AND r.event_key = ?2
               AND EXISTS (SELECT 1 FROM handstamp_inbox i WHERE i.consumer = r.consumer AND i.key = r.event_key AND i.at = r.at
                             AND coalesce(i.fingerprint = ?3 OR coalesce(i.canonical, i.fingerprint) = ?4, 1))",
        )
        .bind(consumer)
        .bind(key)
        .bind(fingerprint.raw).bind(fingerprint.canonical)
        .fetch_optional(connection)
        .await
    }

    async fn forget_results(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        before: ProcessedAt,
        limit: u32,
    ) -> sqlx::Result<u64> {
        let forgotten = sqlx::query(
            "DELETE FROM handstamp_results WHERE (consumer, event_key) IN (
                 SELECT consumer, event_key FROM handstamp_results WHERE consumer = ? AND at < ? ORDER BY at LIMIT ?)",
        )
        .bind(consumer.0)
        .bind(before.0)
        .bind(limit)
        .execute(connection)
        .await?;
        Ok(forgotten.rows_affected())
    }
}
