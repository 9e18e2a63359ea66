use sqlx::{Sqlite, SqliteConnection};

use super::dead_letters::json;
use crate::store::consumers::ConsumerId;
use crate::store::queues::{QueueRow, QueueStore};
use crate::store::sweep::ProcessedAt;

impl QueueStore for Sqlite {
    async fn queues(connection: &mut SqliteConnection, consumer: ConsumerId) -> sqlx::Result<Vec<QueueRow>> {
        let queues = sqlx::query_as(
            "SELECT source, added_at, seen_at, caught_up_at, window_seconds, warnings
             FROM handstamp_queues WHERE consumer = ?1 ORDER BY source",
        );
        queues.bind(consumer.0).fetch_all(connection).await
    }

    async fn write_queue(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        row: QueueRow,
    ) -> sqlx::Result<()> {
        let (source, added_at, seen_at, caught_up_at, window, warnings) = row;
        let upsert = sqlx::query(
            "INSERT INTO handstamp_queues AS q (consumer, source, added_at, seen_at, caught_up_at, window_seconds, warnings)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
             ON CONFLICT (consumer, source) DO UPDATE
             SET seen_at = ?4, caught_up_at = coalesce(?5, q.caught_up_at), window_seconds = ?6, warnings = ?7",
        );
        let upsert = upsert.bind(consumer.0).bind(source).bind(added_at).bind(seen_at).bind(caught_up_at);
        upsert.bind(window).bind(warnings).execute(connection).await.map(drop)
    }

    async fn delete_queue(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        source: &str,
        seen_before: ProcessedAt,
    ) -> sqlx::Result<bool> {
        let delete =
            sqlx::query("DELETE FROM handstamp_queues WHERE consumer = ?1 AND source = ?2 AND seen_at <= ?3");
        Ok(delete
            .bind(consumer.0)
            .bind(source)
            .bind(seen_before.0)
            .execute(connection)
            .await?
            .rows_affected()
            > 0)
    }

    async fn unregister_topic(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<()> {
        let update = sqlx::query(
            r#"UPDATE handstamp_consumers
               SET topics = (SELECT json_group_array(value) FROM json_each(topics) WHERE value <> ?2),
                   "group" = CASE WHEN topics <> json_array(?2) THEN "group" END
               WHERE id = ?1 AND EXISTS (SELECT 1 FROM handstamp_queues WHERE consumer = ?1)"#,
        );
        update.bind(consumer.0).bind(topic).execute(connection).await.map(drop)
    }

    async fn crashes(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        messages: &[i64],
    ) -> sqlx::Result<Vec<(i64, i32)>> {
        let counts = sqlx::query_as(
            "SELECT message, crashes FROM handstamp_crashes
             WHERE consumer = ?1 AND message IN (SELECT value FROM json_each(?2))",
        );
        counts.bind(consumer.0).bind(json(messages.iter().copied())).fetch_all(connection).await
    }

    async fn set_crashes(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        messages: &[i64],
        crashes: i32,
    ) -> sqlx::Result<()> {
        let upsert = sqlx::query(
            "INSERT INTO handstamp_crashes (consumer, message, crashes, marked_at)
             SELECT DISTINCT ?1, value, ?3, unixepoch() FROM json_each(?2) WHERE true
             ON CONFLICT (consumer, message) DO UPDATE SET crashes = ?3, marked_at = unixepoch()",
        );
        upsert
            .bind(consumer.0)
            .bind(json(messages.iter().copied()))
            .bind(crashes)
            .execute(connection)
            .await
            .map(drop)
    }

    async fn clear_crashes(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        messages: &[i64],
    ) -> sqlx::Result<()> {
        let delete = sqlx::query(
            "DELETE FROM handstamp_crashes
             WHERE consumer = ?1 AND message IN (SELECT value FROM json_each(?2))",
        );
        delete.bind(consumer.0).bind(json(messages.iter().copied())).execute(connection).await.map(drop)
    }

    async fn prune_crashes(connection: &mut SqliteConnection) -> sqlx::Result<()> {
        let delete = sqlx::query("DELETE FROM handstamp_crashes WHERE marked_at < unixepoch() - 30 * 86400");
        delete.execute(connection).await.map(drop)
    }
}
