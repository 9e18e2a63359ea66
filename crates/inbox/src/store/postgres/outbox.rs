use bytes::Bytes;
use sqlx::{PgConnection, Postgres};

use crate::store::consumers::ConsumerId;
use crate::store::outbox::{
    Depth, DepthRow, KAFKA, NewEvent, OutboxStore, RefusedEvent, Round, WaitingEvent,
};
use crate::store::schema::{query, query_as, query_scalar};
use handstamp_core::message::Headers;

type Row = (i16, i64, String, String, Option<Vec<u8>>, Option<Vec<u8>>, Vec<u8>);

/// Whether a round selects the event `e`. `$1`, `$2` and `$3` are its `topics`, `is_isolated` and `retries`.
///
/// An outbox grows faster than its statistics. `CASE` hides the conditions from the planner, which could otherwise expect
/// a handful of rows, and sort the whole backlog instead of reading its head.
macro_rules! is_selected {
    ($($unless:literal)?) => {
        concat!(
            " CASE WHEN (e.topic IN (SELECT unnest($1::text[]))) <> $2 THEN false
                   WHEN e.retry_at IS NOT NULL AND NOT ($3 AND e.retry_at <= now()) THEN false ",
            $("WHEN ", $unless, " THEN false ",)?
            "ELSE true END "
        )
    };
}

/// Binds a round as the first three parameters.
macro_rules! bind_round {
    ($query:expr, $round:expr) => {
        $query.bind(&$round.topics).bind($round.is_isolated).bind($round.retries)
    };
}

const ANY_FOR_KAFKA: &str =
    concat!("SELECT EXISTS (SELECT FROM handstamp.outbox e WHERE", is_selected!(), ")");

/// `min` uses the index, instead of reading the backlogs of other destinations.
const ANY_FOR_SINK: &str = concat!(
    "SELECT min(id) IS NOT NULL FROM handstamp.sink_outbox e WHERE destination = $4 AND",
    is_selected!()
);

/// The random order keeps blocked shards from starving the others.
const HOLD_SHARDS: &str = concat!(
    "SELECT s.shard FROM handstamp.outbox_shards s
     WHERE (SELECT min(id) FROM handstamp.outbox e WHERE e.shard = s.shard AND",
    is_selected!(),
    ") IS NOT NULL ORDER BY random() LIMIT 16 FOR UPDATE OF s SKIP LOCKED"
);

/// Reads up to 250 events and 1 MiB per shard, or a single larger event. The cast leaves the planner only the index of
/// refused events.
const NEXT_FOR_KAFKA: &str = concat!(
    "SELECT held.shard, o.id, o.event_id, o.topic, o.message_key, o.payload, o.headers
     FROM unnest($4::int2[]) AS held (shard),
          LATERAL (SELECT first.*, row_number() OVER shard AS place, sum(coalesce(octet_length(payload), 0)) OVER shard AS bytes
                   FROM (SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers FROM handstamp.outbox e
                         WHERE e.shard = held.shard AND",
    is_selected!(
        "EXISTS (SELECT FROM handstamp.outbox refused
                 WHERE refused.retry_at IS NOT NULL AND refused.shard = e.shard AND refused.topic = e.topic
                   AND refused.message_key = e.message_key AND (refused.id < e.id)::int4 = 1)"
    ),
    "ORDER BY e.id LIMIT least($5, 250)) AS first
                   WINDOW shard AS (ORDER BY first.id)) AS o
     WHERE o.place = 1 OR o.bytes <= 1048576
     ORDER BY o.id LIMIT $5"
);

/// Reads up to 2,000 events and 8 MiB, or a single larger event. The cast is as above.
const NEXT_FOR_SINK: &str = concat!(
    "SELECT 0::int2, id, event_id, topic, message_key, payload, headers
     FROM (SELECT first.*, row_number() OVER batch AS place, sum(coalesce(octet_length(payload), 0)) OVER batch AS bytes
           FROM (SELECT e.* FROM handstamp.sink_outbox e WHERE e.destination = $4 AND",
    is_selected!(
        "EXISTS (SELECT FROM handstamp.sink_outbox refused
                 WHERE refused.retry_at IS NOT NULL AND refused.message_key = e.message_key
                   AND (refused.destination = $4 AND refused.topic = e.topic AND refused.id < e.id)::int4 = 1)"
    ),
    "ORDER BY e.id LIMIT least($5, 2000)) AS first
           WINDOW batch AS (ORDER BY first.id)) AS o
     WHERE place = 1 OR bytes <= 8388608
     ORDER BY id"
);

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

    async fn has_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
    ) -> sqlx::Result<bool> {
        let exists = match destination {
            KAFKA => bind_round!(query_scalar(ANY_FOR_KAFKA), round),
            sink => bind_round!(query_scalar(ANY_FOR_SINK), round).bind(sink),
        };
        exists.fetch_one(connection).await
    }

    async fn hold_shards(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
    ) -> sqlx::Result<Option<Vec<i16>>> {
        if destination != KAFKA {
            return Ok(None);
        }
        bind_round!(query_scalar(HOLD_SHARDS), round).fetch_all(connection).await.map(Some)
    }

    async fn waiting_events(
        connection: &mut PgConnection,
        destination: &str,
        shards: &[i16],
        round: &Round,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        let next = match destination {
            KAFKA => bind_round!(query_as(NEXT_FOR_KAFKA), round).bind(shards),
            sink => bind_round!(query_as(NEXT_FOR_SINK), round).bind(sink),
        };
        let rows: Vec<Row> = next.bind(i64::from(round.size)).fetch_all(connection).await?;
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

    async fn put_off_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[RefusedEvent],
    ) -> sqlx::Result<()> {
        let update = match destination {
            KAFKA => query(
                "UPDATE handstamp.outbox o SET error = refused.error, retry_at = now() + make_interval(secs => again_in)
                 FROM unnest($1::int2[], $2::int8[], $3::text[], $4::int4[]) AS refused (shard, id, error, again_in)
                 WHERE o.shard = refused.shard AND o.id = refused.id",
            )
            .bind(events.iter().map(|event| event.shard).collect::<Vec<_>>()),
            _ => query(
                "UPDATE handstamp.sink_outbox o SET error = refused.error, retry_at = now() + make_interval(secs => again_in)
                 FROM unnest($1::int8[], $2::text[], $3::int4[]) AS refused (id, error, again_in)
                 WHERE o.id = refused.id",
            ),
        };
        let update = update
            .bind(events.iter().map(|event| event.id).collect::<Vec<_>>())
            .bind(events.iter().map(|event| event.error.as_str()).collect::<Vec<_>>())
            .bind(events.iter().map(|event| event.again_in).collect::<Vec<_>>());
        update.execute(connection).await.map(drop)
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
