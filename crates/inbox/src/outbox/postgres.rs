//! The relay's statements. `schema/statements/relay.postgres.sql` has the reads expanded.

use sqlx::{PgConnection, Postgres};

use super::{OutboxStore, RefusedEvent, WaitingEvent};
use crate::db::schema::query;
use crate::db::{Fragments, Statement, Template, sql};
use handstamp_core::sink::KAFKA;
use handstamp_flow::relay::{Read, Round};

/// Conditions on the event `e`.
const ROUND: Fragments = &[
    // An outbox grows faster than its statistics. `CASE` hides the conditions from the planner, which could otherwise expect
    // a handful of rows, and sort the whole backlog instead of reading its head.
    ("is_selected", "CASE WHEN {has_other_topic} THEN false WHEN {is_deferred} THEN false ELSE true END"),
    ("has_other_topic", "(e.topic IN (SELECT unnest(:topics::text[]))) <> :is_isolated"),
    // It was refused, and waits for its retry.
    ("is_deferred", "e.retry_at IS NOT NULL AND NOT (:retries AND e.retry_at <= now())"),
    // The read leaves out its topic or key, which has had its share.
    (
        "is_passed",
        "((part.shard, e.topic) IN (SELECT * FROM unnest(:topic_shards::int2[], :passed_topics::text[]))
          OR (part.shard, e.topic, coalesce(e.message_key, convert_to(e.event_id, 'UTF8')))
             IN (SELECT * FROM unnest(:key_shards::int2[], :key_topics::text[], :passed_keys::bytea[])))",
    ),
    (
        "select_shards_with_events",
        "SELECT s.shard FROM handstamp.outbox_shards s
         WHERE (SELECT id FROM handstamp.outbox e
                WHERE e.shard = s.shard AND e.id >= coalesce(:floors[s.shard + 1], 0) AND {is_selected}
                ORDER BY id LIMIT 1) IS NOT NULL",
    ),
];

static ANY_FOR_KAFKA: Template = Template::new(
    "-- :topics, :is_isolated, :retries, :floors
     SELECT EXISTS ({select_shards_with_events})",
    &[ROUND],
);

/// With `=`, the planner might walk the primary key through other destinations' backlogs.
static ANY_FOR_SINK: Template = Template::new(
    "-- :topics, :is_isolated, :retries, :floors, :sink
     SELECT (SELECT id FROM handstamp.sink_outbox e
             WHERE (e.destination, e.id) >= (:sink, coalesce(:floors[1], 0)) AND e.destination <= :sink AND {is_selected}
             ORDER BY e.destination, e.id LIMIT 1) IS NOT NULL",
    &[ROUND],
);

static LOCK_FREE_SHARDS: Template = Template::new(
    "-- :topics, :is_isolated, :retries, :floors, :size, :first
     {select_shards_with_events}
     ORDER BY s.shard < :first, s.shard LIMIT least(:size, 16) FOR UPDATE OF s SKIP LOCKED",
    &[ROUND],
);

/// Runs a [`Read`]. A shard returns up to `:bytes`, or a single larger event.
///
/// A read starts at each key's oldest event, so only a row after a refused one can be blocked.
const READ: &str = "
    -- :topics, :is_isolated, :retries, :floors, :shards, :limits, :skipping_blocked,
    -- :topic_shards, :passed_topics, :key_shards, :key_topics, :passed_keys, :bytes, :untils, :sink
    SELECT part.shard, id, event_id, topic, message_key,
           CASE WHEN NOT (is_blocked OR is_passed) THEN payload END AS payload, headers, cluster, error, is_blocked, is_passed
    FROM unnest(:floors::int8[], :shards::int2[], :limits::int8[], :untils::int8[]) AS part (lowest, shard, size, until),
    LATERAL (
        SELECT e.*, row_number() OVER batch AS place, count(*) FILTER (WHERE is_passed) OVER batch AS passed,
               sum(octet_length(payload)) FILTER (WHERE NOT ({is_deferred})) OVER batch AS bytes,
               count(retry_at) OVER batch > 0 AND (({is_deferred}) OR {follows_refused}) AS is_blocked
        FROM (SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers, e.error, e.retry_at,
                     {cluster} AS cluster, e.id >= part.until AND {is_passed} AS is_passed
              FROM {table} e WHERE {is_in_part}
                AND CASE WHEN {has_other_topic} THEN false
                         WHEN {is_passed} THEN e.id >= part.until
                         WHEN part.shard = ANY (:skipping_blocked::int2[]) THEN NOT (({is_deferred}) OR {follows_refused})
                         ELSE true END
              ORDER BY {index_order} LIMIT part.size) AS e
        WINDOW batch AS (ORDER BY e.id)) AS o
    WHERE place = 1 OR (passed = 0 AND coalesce(bytes, 0) <= :bytes)
    ORDER BY id";

static READ_FOR_KAFKA: Template = Template::new(READ, &[ROUND, OF_KAFKA]);
const OF_KAFKA: Fragments = &[
    ("table", "handstamp.outbox"),
    ("cluster", "e.cluster"),
    ("is_in_part", "e.shard = part.shard AND e.id >= part.lowest"),
    ("index_order", "e.id"),
    // The subquery's order leaves the planner only the index of refused events.
    (
        "follows_refused",
        "(SELECT true FROM handstamp.outbox refused
          WHERE refused.retry_at IS NOT NULL AND refused.shard = part.shard AND refused.topic = e.topic
            AND refused.message_key BETWEEN e.message_key AND e.message_key AND refused.id < e.id
          ORDER BY refused.message_key LIMIT 1) IS NOT NULL",
    ),
];

static READ_FOR_SINK: Template = Template::new(READ, &[ROUND, OF_SINK]);
const OF_SINK: Fragments = &[
    ("table", "handstamp.sink_outbox"),
    ("cluster", "NULL::text"),
    ("is_in_part", "(e.destination, e.id) >= (:sink, part.lowest) AND e.destination <= :sink"),
    ("index_order", "e.destination, e.id"),
    // The cast leaves the planner only the index of refused events.
    (
        "follows_refused",
        "EXISTS (SELECT FROM handstamp.sink_outbox refused
                 WHERE refused.retry_at IS NOT NULL AND refused.message_key = e.message_key
                   AND (refused.destination = :sink AND refused.topic = e.topic AND refused.id < e.id)::int4 = 1)",
    ),
];

/// Binds a round as the first three parameters, and the lowest id of each shard as the fourth.
fn bind_round(text: &'static str, round: &Round, floors: &[i64]) -> Statement<Postgres> {
    sql(text).bind_list(&round.topics).bind(round.is_isolated).bind(round.retries).bind_list(floors)
}

impl OutboxStore for Postgres {
    async fn has_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
    ) -> sqlx::Result<bool> {
        let exists = match destination {
            KAFKA => bind_round(ANY_FOR_KAFKA.text(), round, floors),
            sink => bind_round(ANY_FOR_SINK.text(), round, floors).bind(sink),
        };
        exists.fetch_one(connection).await
    }

    async fn waiting_events(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        read: &Read,
        bytes: usize,
    ) -> sqlx::Result<Vec<WaitingEvent>> {
        fn column<T, C>(rows: &[T], value: impl Fn(&T) -> C) -> Vec<C> {
            rows.iter().map(value).collect()
        }
        let Read { shards, passed_topics, passed_keys } = read;
        let skipping: Vec<_> =
            shards.iter().filter(|part| part.skips_blocked).map(|part| part.shard).collect();
        let text = if destination == KAFKA { READ_FOR_KAFKA.text() } else { READ_FOR_SINK.text() };
        let events = bind_round(text, round, &column(shards, |part| part.from))
            .bind_list(column(shards, |part| part.shard))
            .bind_list(column(shards, |part| i64::from(part.limit)))
            .bind_list(skipping)
            .bind_list(column(passed_topics, |(shard, _)| *shard))
            .bind_list(column(passed_topics, |(_, topic)| topic.clone()))
            .bind_list(column(passed_keys, |(shard, ..)| *shard))
            .bind_list(column(passed_keys, |(_, topic, _)| topic.clone()))
            .bind_list(column(passed_keys, |(.., key)| key.clone()))
            .bind(i64::try_from(bytes).unwrap_or(i64::MAX))
            .bind_list(column(shards, |part| part.until));
        if destination == KAFKA { events } else { events.bind(destination) }.fetch_all(connection).await
    }

    async fn delete_events(
        connection: &mut PgConnection,
        destination: &str,
        events: &[(i16, i64)],
    ) -> sqlx::Result<()> {
        let (shards, ids): (Vec<_>, Vec<_>) = events.iter().copied().unzip();
        let delete = match destination {
            KAFKA => query(
                "DELETE FROM handstamp.outbox WHERE ctid = ANY (ARRAY(
                     SELECT (SELECT ctid FROM handstamp.outbox WHERE shard = sent.shard AND id = sent.id)
                     FROM unnest($1::int2[], $2::int8[]) AS sent (shard, id)))",
            )
            .bind(shards),
            _ => query("DELETE FROM handstamp.sink_outbox WHERE id = ANY ($1)").persistent(false),
        };
        delete.bind(ids).execute(connection).await.map(drop)
    }

    async fn defer_events(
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
            .persistent(false)
            .bind(events.iter().map(|event| event.id).collect::<Vec<_>>())
            .bind(events.iter().map(|event| event.error.as_str()).collect::<Vec<_>>())
            .bind(events.iter().map(|event| event.retry_in_seconds).collect::<Vec<_>>());
        update.execute(connection).await.map(drop)
    }

    async fn lock_free_shards(
        connection: &mut PgConnection,
        destination: &str,
        round: &Round,
        floors: &[i64],
        first: i16,
    ) -> sqlx::Result<Option<Vec<i16>>> {
        if destination != KAFKA {
            return Ok(None);
        }
        bind_round(LOCK_FREE_SHARDS.text(), round, floors)
            .bind(i64::from(round.size))
            .bind(first)
            .fetch_all(connection)
            .await
            .map(Some)
    }

    async fn lock_shards(connection: &mut PgConnection, ids: &[i64]) -> sqlx::Result<()> {
        // A relay that waits for a broker holds its shards for longer than the usual lock timeout.
        query("SET LOCAL lock_timeout = '20s'").execute(&mut *connection).await?;
        query(
            "SELECT shard FROM handstamp.outbox_shards
             WHERE shard IN (SELECT shard FROM handstamp.outbox WHERE id = ANY ($1)) ORDER BY shard FOR UPDATE",
        )
        .bind(ids)
        .execute(&mut *connection)
        .await?;
        Ok(())
    }
}

#[test]
fn statements_match_their_snapshot() {
    let all = [
        ("ANY_FOR_KAFKA", &ANY_FOR_KAFKA),
        ("ANY_FOR_SINK", &ANY_FOR_SINK),
        ("LOCK_FREE_SHARDS", &LOCK_FREE_SHARDS),
        ("READ_FOR_KAFKA", &READ_FOR_KAFKA),
        ("READ_FOR_SINK", &READ_FOR_SINK),
    ];
    crate::db::assert_snapshot::<Postgres>("relay.postgres.sql", &all);
}
