use sqlx::{Sqlite, SqliteConnection};

use super::dead_letters::json;
use crate::store::consumers::ConsumerId;
use crate::store::queues::{QueueReport, QueueRow, QueueStore, QueueUpdate};
use crate::store::sweep::ProcessedAt;

impl QueueStore for Sqlite {
    async fn queues(connection: &mut SqliteConnection, consumer: ConsumerId) -> sqlx::Result<Vec<QueueRow>> {
        let queues = sqlx::query_as(
            r#"SELECT source, added_at, seen_at, caught_up_at, window_seconds, warnings, server, "group", bookmark, prefetch, backlog
               FROM handstamp_queues WHERE consumer = ?1 ORDER BY source"#,
        );
        queues.bind(consumer.0).fetch_all(connection).await
    }

    async fn write_queue(connection: &mut SqliteConnection, update: &QueueUpdate<'_>) -> sqlx::Result<i32> {
        let QueueReport { consumer, source, terms, backlog, is_active, .. } = update.report;
        sqlx::query_scalar(
            r#"INSERT INTO handstamp_queues AS q (consumer, source, added_at, seen_at, probed_at, active_at, caught_up_at,
                                                  window_seconds, warnings, server, "group", backlog, bookmark)
               VALUES (?1, ?2, ?3, ?3, ?3, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10)
               ON CONFLICT (consumer, source) DO UPDATE
               SET seen_at = ?3, probed_at = ?3, caught_up_at = coalesce(?4, q.caught_up_at), window_seconds = ?5, warnings = ?6,
                   server = ?7, "group" = ?8, backlog = CASE WHEN ?11 THEN ?9 ELSE q.backlog END,
                   bookmark = coalesce(?10, q.bookmark),
                   active_at = CASE WHEN ?12 THEN ?3 WHEN q.seen_at = q.probed_at THEN q.active_at ELSE q.seen_at END
               RETURNING active_at"#,
        )
        .bind(consumer.0).bind(source).bind(update.now).bind(update.caught_up_at).bind(update.window_seconds)
        .bind(&update.warnings).bind(&terms.server).bind(&terms.group).bind(update.backlog).bind(update.bookmark)
        .bind(backlog.is_some()).bind(is_active)
        .fetch_all(connection).await?.pop().ok_or(sqlx::Error::RowNotFound)
    }

    async fn write_prefetch(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        source: &str,
        prefetch: i32,
    ) -> sqlx::Result<()> {
        let update = sqlx::query(
            "UPDATE handstamp_queues SET prefetch = ?3
             WHERE consumer = ?1 AND source = ?2 AND coalesce(prefetch, 0) < ?3",
        );
        update.bind(consumer.0).bind(source).bind(prefetch).execute(connection).await.map(drop)
    }

    async fn add_starts(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        source: &str,
        added: Option<i32>,
    ) -> sqlx::Result<Option<i32>> {
        let update = sqlx::query_scalar(
            "UPDATE handstamp_queues SET starts = max(coalesce(starts + ?3, 0), 0) WHERE consumer = ?1 AND source = ?2 RETURNING starts",
        );
        update.bind(consumer.0).bind(source).bind(added).fetch_optional(connection).await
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
