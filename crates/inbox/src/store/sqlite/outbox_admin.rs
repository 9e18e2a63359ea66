use sqlx::{Sqlite, SqliteConnection};

use super::dead_letters::json;
use crate::store::outbox_admin::{
    ContentRow, CountsRow, EntryRow, OutboxAdminStore, OutboxChange, OutboxFilter,
};

/// The events of all destinations.
macro_rules! all_events {
    () => {
        "(SELECT 'kafka' AS destination, id, consumer, event_id, topic, message_key, written_at, retry_at, error,
                 length(payload) AS bytes
          FROM handstamp_outbox
          UNION ALL
          SELECT destination, id, consumer, event_id, topic, message_key, written_at, retry_at, error,
                 length(payload)
          FROM handstamp_sink_outbox)"
    };
}

/// Joins each event `o` to its consumer `c` and to the refused event that blocks it, if any.
macro_rules! from_events {
    () => {
        concat!(
            " FROM ",
            all_events!(),
            " o JOIN (SELECT id, name FROM handstamp_consumers UNION ALL SELECT 0, '(application)') c ON c.id = o.consumer
              LEFT JOIN (SELECT destination, topic, message_key, min(id) AS id FROM ",
            all_events!(),
            " e WHERE retry_at IS NOT NULL GROUP BY destination, topic, message_key) AS blocker
              ON blocker.destination = o.destination AND blocker.topic = o.topic
                 AND blocker.message_key = o.message_key AND blocker.id < o.id "
        )
    };
}

impl OutboxAdminStore for Sqlite {
    async fn outbox_counts(connection: &mut SqliteConnection) -> sqlx::Result<Vec<CountsRow>> {
        sqlx::query_as(concat!(
            "SELECT c.name, o.destination, count(*), count(o.retry_at), count(blocker.id) FILTER (WHERE o.retry_at IS NULL),
                    min(o.written_at)",
            from_events!(),
            "GROUP BY c.name, o.destination"
        ))
        .fetch_all(connection)
        .await
    }

    async fn outbox_entries(
        connection: &mut SqliteConnection,
        filter: &OutboxFilter,
        limit: u32,
    ) -> sqlx::Result<Vec<EntryRow>> {
        sqlx::query_as(concat!(
            "SELECT o.id, c.name, o.destination, o.event_id, o.topic, o.message_key, o.bytes,
                    o.written_at, o.retry_at, o.error, blocker.id",
            from_events!(),
            "WHERE (?1 = '[]' OR o.id IN (SELECT value FROM json_each(?1))) AND (?2 IS NULL OR c.name = ?2)
               AND (?3 IS NULL OR o.topic = ?3) AND (NOT ?4 OR o.retry_at IS NOT NULL)
               AND (?6 IS NULL OR o.destination = ?6)
             ORDER BY o.written_at, o.id LIMIT ?5"
        ))
        .bind(json(filter.ids.iter().copied()))
        .bind(&filter.consumer)
        .bind(&filter.topic)
        .bind(filter.refused_only)
        .bind(i64::from(limit))
        .bind(&filter.destination)
        .fetch_all(connection)
        .await
    }

    async fn outbox_content(connection: &mut SqliteConnection, id: i64) -> sqlx::Result<Option<ContentRow>> {
        sqlx::query_as(
            "SELECT headers, payload FROM handstamp_outbox WHERE id = ?1
             UNION ALL SELECT headers, payload FROM handstamp_sink_outbox WHERE id = ?1",
        )
        .bind(id)
        .fetch_optional(connection)
        .await
    }

    async fn change_outbox(
        connection: &mut SqliteConnection,
        change: OutboxChange,
        ids: &[i64],
    ) -> sqlx::Result<Vec<(i64, String, String)>> {
        let statements = match change {
            OutboxChange::Retry => [
                "UPDATE handstamp_outbox SET retry_at = unixepoch()
                 WHERE id IN (SELECT value FROM json_each(?1)) AND retry_at IS NOT NULL RETURNING id, event_id, topic",
                "UPDATE handstamp_sink_outbox SET retry_at = unixepoch()
                 WHERE id IN (SELECT value FROM json_each(?1)) AND retry_at IS NOT NULL RETURNING id, event_id, topic",
            ],
            OutboxChange::Drop => [
                "DELETE FROM handstamp_outbox WHERE id IN (SELECT value FROM json_each(?1))
                 RETURNING id, event_id, topic",
                "DELETE FROM handstamp_sink_outbox WHERE id IN (SELECT value FROM json_each(?1))
                 RETURNING id, event_id, topic",
            ],
        };
        let mut changed = Vec::new();
        for statement in statements {
            let statement = sqlx::query_as(statement).bind(json(ids.iter().copied()));
            changed.append(&mut statement.fetch_all(&mut *connection).await?);
        }
        Ok(changed)
    }
}
