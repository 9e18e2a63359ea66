use bytes::Bytes;
use sqlx::{Sqlite, SqliteConnection};

use crate::store::consumers::ConsumerId;
use crate::store::outbox::{Depth, DepthRow, KAFKA, NewEvent, OutboxStore, RefusedEvent, WaitingEvent};
use handstamp_core::message::Headers;

/// Relays lease a whole destination, so there is one shard.
const SHARD: i16 = 0;

type Row = (i64, String, String, Option<Vec<u8>>, Option<Vec<u8>>, Vec<u8>);

/// Prefixes a query with `events`: the rows for the destination that is bound as `?1`.
macro_rules! with_events {
    ($destination:expr, $query:literal) => {
        match $destination {
            KAFKA => concat!("WITH events AS NOT MATERIALIZED (SELECT *, ?1 FROM handstamp_outbox) ", $query),
            _ => concat!(
                "WITH events AS NOT MATERIALIZED (SELECT * FROM handstamp_sink_outbox WHERE destination = ?1) ",
                $query
            ),
        }
    };
}

impl OutboxStore for Sqlite {
    async fn write_event(
        connection: &mut SqliteConnection,
        consumer: ConsumerId,
        destination: &str,
        event: &NewEvent,
    ) -> sqlx::Result<()> {
        let insert = match destination {
            KAFKA => sqlx::query(
                "INSERT INTO handstamp_outbox (consumer, event_id, topic, message_key, payload, headers)
                 VALUES (?, ?, ?, ?, ?, ?)",
            ),
            sink => sqlx::query(
                "INSERT INTO handstamp_sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
                 VALUES (?, ?, ?, ?, ?, ?, ?)",
            ).bind(sink),
        };
        insert
            .bind(consumer.0)
            .bind(&event.event_id)
            .bind(&event.topic)
            .bind(&event.key)
            .bind(&event.payload)
            .bind(event.headers.as_encoded())
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn has_events(connection: &mut SqliteConnection, destination: &str) -> sqlx::Result<bool> {
        let exists = with_events!(
            destination,
            "SELECT EXISTS (SELECT 1 FROM events WHERE retry_at IS NULL OR retry_at <= unixepoch())"
        );
        sqlx::query_scalar(exists).bind(destination).fetch_one(connection).await
    }

    async fn hold_shards(_: &mut SqliteConnection, _: &str) -> sqlx::Result<Option<Vec<i16>>> {
        Ok(None)
    }

    async fn waiting_events(
        connection: &mut SqliteConnection,
        destination: &str,
        _: &[i16],
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        let rows: Vec<Row> = sqlx::query_as(with_events!(
            destination,
            "SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers FROM events e
             WHERE (e.retry_at IS NULL OR e.retry_at <= unixepoch())
               AND NOT EXISTS (SELECT 1 FROM events refused
                               WHERE refused.retry_at IS NOT NULL AND refused.id < e.id
                                 AND refused.topic = e.topic AND refused.message_key = e.message_key)
             ORDER BY e.id LIMIT 100"
        ))
        .bind(destination)
        .fetch_all(connection)
        .await?;
        Ok(rows
            .into_iter()
            .map(|(id, event_id, topic, key, payload, headers)| {
                let headers = Headers::from_encoded(Bytes::from(headers));
                WaitingEvent { id, shard: SHARD, event: NewEvent { event_id, topic, key, payload, headers } }
            })
            .collect())
    }

    async fn forget_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        let delete = match destination {
            KAFKA => "DELETE FROM handstamp_outbox WHERE id = ?",
            _ => "DELETE FROM handstamp_sink_outbox WHERE id = ?",
        };
        for (_, id) in events {
            sqlx::query(delete).bind(id).execute(&mut *connection).await?;
        }
        Ok(())
    }

    async fn put_off_event(
        connection: &mut SqliteConnection,
        destination: &str,
        event: &RefusedEvent,
    ) -> sqlx::Result<()> {
        let update = match destination {
            KAFKA => "UPDATE handstamp_outbox SET error = ?2, retry_at = unixepoch() + ?3 WHERE id = ?1",
            _ => "UPDATE handstamp_sink_outbox SET error = ?2, retry_at = unixepoch() + ?3 WHERE id = ?1",
        };
        sqlx::query(update)
            .bind(event.id)
            .bind(&event.error)
            .bind(event.again_in)
            .execute(connection)
            .await?;
        Ok(())
    }

    async fn outbox_depth(connection: &mut SqliteConnection) -> sqlx::Result<Depth> {
        let (events, refused, oldest): (i64, i64, Option<i64>) = sqlx::query_as(
            "SELECT (SELECT count(*) FROM (SELECT 1 FROM handstamp_outbox LIMIT 100000)),
                    (SELECT count(retry_at) FROM (SELECT retry_at FROM handstamp_outbox ORDER BY id LIMIT 100000)),
                    (SELECT written_at FROM handstamp_outbox ORDER BY id LIMIT 1)",
        )
        .fetch_one(connection)
        .await?;
        Ok(Depth { events, refused, oldest })
    }

    async fn sink_depths(connection: &mut SqliteConnection) -> sqlx::Result<Vec<DepthRow>> {
        // The recursion finds the destinations without scanning their backlogs.
        sqlx::query_as(
            "WITH RECURSIVE sinks (name) AS (
                 SELECT min(destination) FROM handstamp_sink_outbox
                 UNION ALL
                 SELECT (SELECT min(destination) FROM handstamp_sink_outbox WHERE destination > name)
                 FROM sinks WHERE name IS NOT NULL
             )
             SELECT name, count(*), count(retry_at), min(written_at)
             FROM sinks CROSS JOIN handstamp_sink_outbox
             WHERE id IN (SELECT id FROM handstamp_sink_outbox WHERE destination = name ORDER BY id LIMIT 100000)
             GROUP BY name",
        ).fetch_all(connection).await
    }
}
