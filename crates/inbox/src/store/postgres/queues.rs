use sqlx::{PgConnection, Postgres};

use crate::store::consumers::ConsumerId;
use crate::store::queues::{QueueRow, QueueStore};
use crate::store::schema::{query, query_as};
use crate::store::sweep::ProcessedAt;

impl QueueStore for Postgres {
    async fn queues(connection: &mut PgConnection, consumer: ConsumerId) -> sqlx::Result<Vec<QueueRow>> {
        let queues = query_as(
            "SELECT source, added_at, seen_at, caught_up_at, window_seconds, warnings
             FROM handstamp.queues WHERE consumer = $1 ORDER BY source",
        );
        queues.bind(consumer.0).fetch_all(connection).await
    }

    async fn write_queue(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        row: QueueRow,
    ) -> sqlx::Result<()> {
        let (source, added_at, seen_at, caught_up_at, window, warnings) = row;
        let upsert = query(
            "INSERT INTO handstamp.queues AS q (consumer, source, added_at, seen_at, caught_up_at, window_seconds, warnings)
             VALUES ($1, $2, $3, $4, $5, $6, $7)
             ON CONFLICT (consumer, source) DO UPDATE
             SET seen_at = $4, caught_up_at = coalesce($5, q.caught_up_at), window_seconds = $6, warnings = $7",
        );
        let upsert = upsert.bind(consumer.0).bind(source).bind(added_at).bind(seen_at).bind(caught_up_at);
        upsert.bind(window).bind(warnings).execute(connection).await.map(drop)
    }

    async fn delete_queue(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        source: &str,
        seen_before: ProcessedAt,
    ) -> sqlx::Result<bool> {
        let delete =
            query("DELETE FROM handstamp.queues WHERE consumer = $1 AND source = $2 AND seen_at <= $3");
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
        connection: &mut PgConnection,
        consumer: ConsumerId,
        topic: &str,
    ) -> sqlx::Result<()> {
        let update = query(
            r#"UPDATE handstamp.consumers
               SET topics = array_remove(topics, $2),
                   "group" = CASE WHEN topics <> ARRAY[$2] THEN "group" END
               WHERE id = $1 AND EXISTS (SELECT 1 FROM handstamp.queues WHERE consumer = $1)"#,
        );
        update.bind(consumer.0).bind(topic).execute(connection).await.map(drop)
    }

    async fn crashes(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        messages: &[i64],
    ) -> sqlx::Result<Vec<(i64, i32)>> {
        let counts = query_as(
            "SELECT message, crashes FROM handstamp.crashes
             WHERE consumer = $1 AND message = ANY ($2)",
        );
        counts.bind(consumer.0).bind(messages).fetch_all(connection).await
    }

    async fn set_crashes(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        messages: &[i64],
        crashes: i32,
    ) -> sqlx::Result<()> {
        let upsert = query(
            "INSERT INTO handstamp.crashes (consumer, message, crashes, marked_at)
             SELECT DISTINCT $1, value, $3, now() FROM unnest($2::int8[]) AS value ORDER BY value
             ON CONFLICT (consumer, message) DO UPDATE SET crashes = $3, marked_at = now()",
        );
        upsert.bind(consumer.0).bind(messages).bind(crashes).execute(connection).await.map(drop)
    }

    async fn clear_crashes(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        messages: &[i64],
    ) -> sqlx::Result<()> {
        let delete = query(
            "DELETE FROM handstamp.crashes
             WHERE consumer = $1 AND message = ANY ($2)",
        );
        delete.bind(consumer.0).bind(messages).execute(connection).await.map(drop)
    }

    async fn prune_crashes(connection: &mut PgConnection) -> sqlx::Result<()> {
        let delete = query("DELETE FROM handstamp.crashes WHERE marked_at < now() - interval '30 days'");
        delete.execute(connection).await.map(drop)
    }
}
