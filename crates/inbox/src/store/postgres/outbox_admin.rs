use sqlx::{PgConnection, Postgres};

use crate::store::outbox_admin::{
    ContentRow, CountsRow, EntryRow, OutboxAdminStore, OutboxChange, OutboxFilter,
};
use crate::store::schema::{query, query_as};

/// The events of all destinations.
macro_rules! all_events {
    () => {
        "(SELECT 'kafka'::text AS destination, id, consumer, event_id, topic, message_key, written_at, retry_at, error,
                 octet_length(payload)::int8 AS bytes
          FROM handstamp.outbox
          UNION ALL
          SELECT destination, id, consumer, event_id, topic, message_key, written_at, retry_at, error,
                 octet_length(payload)::int8
          FROM handstamp.sink_outbox)"
    };
}

/// Joins each event `o` to its consumer `c` and to the refused event that blocks it, if any.
macro_rules! from_events {
    () => {
        concat!(
            " FROM ",
            all_events!(),
            " o JOIN (SELECT id, name FROM handstamp.consumers UNION ALL SELECT 0, '(application)') c ON c.id = o.consumer
              LEFT JOIN (SELECT destination, topic, message_key, min(id) AS id FROM ",
            all_events!(),
            " e WHERE retry_at IS NOT NULL GROUP BY destination, topic, message_key) AS blocker
              ON blocker.destination = o.destination AND blocker.topic = o.topic
                 AND blocker.message_key = o.message_key AND blocker.id < o.id "
        )
    };
}

impl OutboxAdminStore for Postgres {
    async fn outbox_counts(connection: &mut PgConnection) -> sqlx::Result<Vec<CountsRow>> {
        query_as(concat!(
            "SELECT c.name, o.destination, count(*), count(o.retry_at), count(blocker.id) FILTER (WHERE o.retry_at IS NULL),
                    extract(epoch FROM min(o.written_at))::int8",
            from_events!(),
            "GROUP BY c.name, o.destination"
        ))
        .fetch_all(connection)
        .await
    }

    async fn outbox_entries(
        connection: &mut PgConnection,
        filter: &OutboxFilter,
        limit: u32,
    ) -> sqlx::Result<Vec<EntryRow>> {
        query_as(concat!(
            "SELECT o.id, c.name, o.destination, o.event_id, o.topic, o.message_key, o.bytes,
                    extract(epoch FROM o.written_at)::int8, extract(epoch FROM o.retry_at)::int8, o.error, blocker.id",
            from_events!(),
            "WHERE ($1::int8[] = '{}' OR o.id = ANY ($1)) AND ($2::text IS NULL OR c.name = $2)
               AND ($3::text IS NULL OR o.topic = $3) AND (NOT $4 OR o.retry_at IS NOT NULL)
               AND ($6::text IS NULL OR o.destination = $6)
             ORDER BY o.written_at, o.id LIMIT $5"
        ))
        .bind(&filter.ids)
        .bind(&filter.consumer)
        .bind(&filter.topic)
        .bind(filter.refused_only)
        .bind(i64::from(limit))
        .bind(&filter.destination)
        .fetch_all(connection)
        .await
    }

    async fn outbox_content(connection: &mut PgConnection, id: i64) -> sqlx::Result<Option<ContentRow>> {
        // The primary key starts with the shard.
        query_as(
            "SELECT headers, payload FROM handstamp.outbox
             WHERE shard IN (SELECT shard FROM handstamp.outbox_shards) AND id = $1
             UNION ALL SELECT headers, payload FROM handstamp.sink_outbox WHERE id = $1",
        )
        .bind(id)
        .fetch_optional(connection)
        .await
    }

    async fn change_outbox(
        connection: &mut PgConnection,
        change: OutboxChange,
        ids: &[i64],
    ) -> sqlx::Result<Vec<(i64, String, String)>> {
        // A relay that waits for a broker holds its shards for longer than the usual lock timeout.
        query("SET LOCAL lock_timeout = '20s'").execute(&mut *connection).await?;
        query(
            "SELECT shard FROM handstamp.outbox_shards
             WHERE shard IN (SELECT shard FROM handstamp.outbox WHERE id = ANY ($1)) ORDER BY shard FOR UPDATE",
        ).bind(ids).execute(&mut *connection).await?;
        let statements = match change {
            OutboxChange::Retry => [
                "UPDATE handstamp.outbox SET retry_at = now()
                 WHERE id = ANY ($1) AND retry_at IS NOT NULL RETURNING id, event_id, topic",
                "UPDATE handstamp.sink_outbox SET retry_at = now()
                 WHERE id = ANY ($1) AND retry_at IS NOT NULL RETURNING id, event_id, topic",
            ],
            OutboxChange::Drop => [
                "DELETE FROM handstamp.outbox WHERE id = ANY ($1)
                 RETURNING id, event_id, topic",
                "DELETE FROM handstamp.sink_outbox WHERE id = ANY ($1)
                 RETURNING id, event_id, topic",
            ],
        };
        let mut changed = Vec::new();
        for statement in statements {
            let statement = query_as(statement).bind(ids);
            changed.append(&mut statement.fetch_all(&mut *connection).await?);
        }
        Ok(changed)
    }
}
