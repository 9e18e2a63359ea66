use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde_json::Value;
use sqlx::query::QueryAs;
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{FromRow, Sqlite, SqliteConnection};

use super::dead_letters::json;
use crate::store::consumers::ConsumerId;
use crate::store::outbox::{
    Depth, DepthRow, KAFKA, NewEvent, OutboxStore, RefusedEvent, Round, WaitingEvent,
};
use handstamp_core::message::Headers;

/// Relays lease a whole destination, so there is one shard.
const SHARD: i16 = 0;
const MAX_EVENTS: u16 = 1_000;
/// The payload bytes after which a round ends.
const MAX_BYTES: usize = 8 << 20;

type Row = (i64, String, String, Option<Vec<u8>>, Option<Vec<u8>>, Vec<u8>);
type RoundQuery<'q, O> = QueryAs<'q, Sqlite, O, SqliteArguments>;

/// Selects the events `e` of a round in write order. `?1` is the destination, `?2`, `?3` and `?4` are the round's
/// `topics`, `is_isolated` and `retries`, and `?5` is the limit.
///
/// Kafka's table has no index of refused events, so the query collects them once instead of searching for each event.
macro_rules! select_round {
    ($destination:expr, $columns:literal) => {
        match $destination {
            KAFKA => select_round!(@ "handstamp_outbox WHERE", $columns),
            _ => select_round!(@ "handstamp_sink_outbox WHERE destination = ?1 AND", $columns),
        }
    };
    (@ $rows:literal, $columns:literal) => {
        concat!(
            "WITH events AS NOT MATERIALIZED (
                 SELECT * FROM ", $rows, " (topic IN (SELECT value FROM json_each(?2))) = ?3
             ), blockers AS MATERIALIZED (
                 SELECT topic, message_key, min(id) AS id FROM events WHERE retry_at IS NOT NULL GROUP BY topic, message_key
             )
             SELECT ", $columns, " FROM events e
             LEFT JOIN blockers b ON b.topic = e.topic AND b.message_key = e.message_key
             WHERE (e.retry_at IS NULL OR (?4 AND e.retry_at <= unixepoch())) AND coalesce(b.id >= e.id, TRUE)
             ORDER BY e.id LIMIT ?5"
        )
    };
}

fn bind_round<'q, O>(sql: &'static str, destination: &'q str, round: &Round, limit: u16) -> RoundQuery<'q, O>
where
    O: for<'r> FromRow<'r, SqliteRow>,
{
    let topics = Value::from(round.topics.as_slice()).to_string();
    sqlx::query_as(sql).bind(destination).bind(topics).bind(round.is_isolated).bind(round.retries).bind(limit)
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

    async fn has_events(
        connection: &mut SqliteConnection,
        destination: &str,
        round: &Round,
    ) -> sqlx::Result<bool> {
        let first = bind_round::<(i64,)>(select_round!(destination, "e.id"), destination, round, 1);
        Ok(first.fetch_optional(connection).await?.is_some())
    }

    async fn hold_shards(_: &mut SqliteConnection, _: &str, _: &Round) -> sqlx::Result<Option<Vec<i16>>> {
        Ok(None)
    }

    async fn waiting_events(
        connection: &mut SqliteConnection,
        destination: &str,
        _: &[i16],
        round: &Round,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        let sql =
            select_round!(destination, "e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers");
        let mut rows =
            bind_round::<Row>(sql, destination, round, round.size.min(MAX_EVENTS)).fetch(connection);
        let (mut events, mut bytes) = (Vec::new(), 0);
        while bytes < MAX_BYTES
            && let Some((id, event_id, topic, key, payload, headers)) = rows.try_next().await?
        {
            bytes += payload.as_ref().map_or(0, Vec::len);
            let headers = Headers::from_encoded(Bytes::from(headers));
            events.push(WaitingEvent {
                id,
                shard: SHARD,
                event: NewEvent { event_id, topic, key, payload, headers },
            });
        }
        Ok(events)
    }

    async fn forget_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        let delete = match destination {
            KAFKA => "DELETE FROM handstamp_outbox WHERE id IN (SELECT value FROM json_each(?))",
            _ => "DELETE FROM handstamp_sink_outbox WHERE id IN (SELECT value FROM json_each(?))",
        };
        sqlx::query(delete).bind(json(events.iter().map(|&(_, id)| id))).execute(connection).await.map(drop)
    }

    async fn put_off_events(
        connection: &mut SqliteConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        let update = match destination {
            KAFKA => {
                "UPDATE handstamp_outbox AS o SET error = value ->> 1, retry_at = unixepoch() + (value ->> 2)
                 FROM json_each(?) WHERE o.id = value ->> 0"
            }
            _ => {
                "UPDATE handstamp_sink_outbox AS o SET error = value ->> 1, retry_at = unixepoch() + (value ->> 2)
                 FROM json_each(?) WHERE o.id = value ->> 0"
            }
        };
        let events: Value =
            events.iter().map(|event| serde_json::json!([event.id, event.error, event.again_in])).collect();
        sqlx::query(update).bind(events.to_string()).execute(connection).await.map(drop)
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
