use bytes::Bytes;
use sqlx::{PgConnection, Postgres};

use crate::store::consumers::ConsumerId;
use crate::store::outbox::{Depth, DepthRow, KAFKA, NewEvent, OutboxStore, RefusedEvent, WaitingEvent};
use crate::store::schema::{query, query_as, query_scalar};
use handstamp_core::message::Headers;

type Row = (i16, i64, String, String, Option<Vec<u8>>, Option<Vec<u8>>, Vec<u8>);

/// Reads up to 2,000 events and 8 MiB, or a single larger event.
const NEXT_FOR_SINK: &str = "
SELECT 0::int2, id, event_id, topic, message_key, payload, headers
FROM (SELECT first.*, row_number() OVER batch AS place, sum(coalesce(octet_length(payload), 0)) OVER batch AS bytes
      FROM (SELECT e.* FROM handstamp.sink_outbox e
            WHERE e.destination = $1 AND (e.retry_at IS NULL OR e.retry_at <= now())
              AND NOT EXISTS (SELECT FROM handstamp.sink_outbox refused
                              WHERE refused.destination = $1 AND refused.retry_at IS NOT NULL AND refused.id < e.id
                                AND refused.topic = e.topic AND refused.message_key = e.message_key)
            ORDER BY e.id LIMIT 2000) AS first
      WINDOW batch AS (ORDER BY first.id)) AS o
WHERE place = 1 OR bytes <= 8388608
ORDER BY id";

impl OutboxStore for Postgres {
    async fn write_event(
        connection: &mut PgConnection,
        consumer: ConsumerId,
        destination: &str,
        event: &NewEvent,
    ) -> sqlx::Result<()> {
        let insert = match destination {
            KAFKA => query(
                "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
                 VALUES ($1, $2, $3, $4, $5, $6, $7)",
            ).bind(event.shard()),
            sink => query(
                "INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
                 VALUES ($1, $2, $3, $4, $5, $6, $7)",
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

    async fn has_events(connection: &mut PgConnection, destination: &str) -> sqlx::Result<bool> {
        let exists = match destination {
            KAFKA => query_scalar("SELECT EXISTS (SELECT FROM handstamp.outbox)"),
            sink => {
                query_scalar("SELECT min(id) IS NOT NULL FROM handstamp.sink_outbox WHERE destination = $1")
                    .bind(sink)
            }
        };
        exists.fetch_one(connection).await
    }

    async fn hold_shards(connection: &mut PgConnection, destination: &str) -> sqlx::Result<Option<Vec<i16>>> {
        if destination != KAFKA {
            return Ok(None);
        }
        // The random order keeps blocked shards from starving the others.
        query_scalar(
            "SELECT s.shard FROM handstamp.outbox_shards s
             WHERE EXISTS (SELECT FROM handstamp.outbox o WHERE o.shard = s.shard AND (o.retry_at IS NULL OR o.retry_at <= now()))
             ORDER BY random() LIMIT 16 FOR UPDATE OF s SKIP LOCKED",
        )
        .fetch_all(connection)
        .await
        .map(Some)
    }

    async fn waiting_events(
        connection: &mut PgConnection,
        destination: &str,
        shards: &[i16],
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        if destination != KAFKA {
            let rows = query_as(NEXT_FOR_SINK).bind(destination).fetch_all(connection).await?;
            return Ok(rows.into_iter().map(event).collect());
        }
        // Read up to 250 events and 1 MiB per shard, or a single larger event.
        let rows: Vec<Row> = query_as(
            "SELECT held.shard, o.id, o.event_id, o.topic, o.message_key, o.payload, o.headers
             FROM unnest($1::int2[]) AS held (shard),
                  LATERAL (SELECT first.*, row_number() OVER shard AS place, sum(coalesce(octet_length(payload), 0)) OVER shard AS bytes
                           FROM (SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers FROM handstamp.outbox e
                                 WHERE e.shard = held.shard AND (e.retry_at IS NULL OR e.retry_at <= now())
                                   AND NOT EXISTS (SELECT FROM handstamp.outbox refused
                                                   WHERE refused.shard = e.shard AND refused.retry_at IS NOT NULL AND refused.id < e.id
                                                     AND refused.topic = e.topic AND refused.message_key = e.message_key)
                                 ORDER BY e.id LIMIT 250) AS first
                           WINDOW shard AS (ORDER BY first.id)) AS o
             WHERE o.place = 1 OR o.bytes <= 1048576
             ORDER BY o.id",
        )
        .bind(shards)
        .fetch_all(connection)
        .await?;
        Ok(rows.into_iter().map(event).collect())
    }

    async fn forget_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        let (shards, ids): (Vec<_>, Vec<_>) = events.iter().copied().unzip();
        let delete = match destination {
            KAFKA => query(
                "DELETE FROM handstamp.outbox o USING unnest($1::int2[], $2::int8[]) AS sent (shard, id)
                 WHERE o.shard = sent.shard AND o.id = sent.id",
            )
            .bind(shards),
            _ => query("DELETE FROM handstamp.sink_outbox WHERE id = ANY ($1)"),
        };
        delete.bind(ids).execute(connection).await.map(drop)
    }

    async fn put_off_event(
        connection: &mut PgConnection,
        destination: &str,
        event: &RefusedEvent,
    ) -> sqlx::Result<()> {
        let update = match destination {
            KAFKA => query(
                "UPDATE handstamp.outbox SET error = $3, retry_at = now() + make_interval(secs => $4)
                 WHERE shard = $1 AND id = $2",
            )
            .bind(event.shard),
            _ => query(
                "UPDATE handstamp.sink_outbox SET error = $2, retry_at = now() + make_interval(secs => $3)
                 WHERE id = $1",
            ),
        };
        update.bind(event.id).bind(&event.error).bind(f64::from(event.again_in)).execute(connection).await?;
        Ok(())
    }

    async fn outbox_depth(connection: &mut PgConnection) -> sqlx::Result<Depth> {
        let (events, refused, oldest): (i64, i64, Option<i64>) = query_as(
            "SELECT (SELECT count(*) FROM (SELECT FROM handstamp.outbox LIMIT 100000) AS counted),
                    (SELECT count(*) FROM (SELECT FROM handstamp.outbox WHERE retry_at IS NOT NULL LIMIT 100000) AS refused),
                    (SELECT extract(epoch FROM min(first.written_at))::int8
                     FROM handstamp.outbox_shards s,
                          LATERAL (SELECT written_at FROM handstamp.outbox o WHERE o.shard = s.shard ORDER BY o.id LIMIT 1) AS first)",
        )
        .fetch_one(connection)
        .await?;
        Ok(Depth { events, refused, oldest })
    }

    async fn sink_depths(connection: &mut PgConnection) -> sqlx::Result<Vec<DepthRow>> {
        // The recursion finds the destinations without scanning their backlogs.
        query_as(
            "WITH RECURSIVE sinks (name) AS (
                 SELECT min(destination) FROM handstamp.sink_outbox
                 UNION ALL
                 SELECT (SELECT min(destination) FROM handstamp.sink_outbox WHERE destination > name)
                 FROM sinks WHERE name IS NOT NULL
             )
             SELECT name, count(*), count(retry_at), extract(epoch FROM min(written_at))::int8
             FROM sinks, LATERAL (SELECT retry_at, written_at FROM handstamp.sink_outbox
                                  WHERE destination = name ORDER BY id LIMIT 100000) AS first
             GROUP BY name",
        )
        .fetch_all(connection)
        .await
    }
}

fn event((shard, id, event_id, topic, key, payload, headers): Row) -> WaitingEvent {
    let headers = Headers::from_encoded(Bytes::from(headers));
    WaitingEvent { id, shard, event: NewEvent { event_id, topic, key, payload, headers } }
}
