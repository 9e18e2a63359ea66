use sqlx::{PgConnection, Postgres};

use crate::store::outbox::{KAFKA, RefusedEvent, Round, WaitingEvent};
use crate::store::schema::query;
use crate::store::sql::{Statement, sql};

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

/// Binds a round as the first three parameters, and the lowest id of each shard as the fourth.
fn bind_round(text: &'static str, round: &Round, floors: &[i64]) -> Statement<Postgres> {
    sql(text).bind_list(&round.topics).bind(round.is_isolated).bind(round.retries).bind_list(floors)
}

/// Selects the shards `s` that have events for the round.
macro_rules! shards_with_events { () => { concat!(
            "SELECT s.shard FROM handstamp.outbox_shards s
             WHERE (SELECT id FROM handstamp.outbox e WHERE e.shard = s.shard AND e.id >= coalesce($4[s.shard + 1], 0) AND",
is_selected!(), "ORDER BY id LIMIT 1) IS NOT NULL") }; }

/// Selects a sink's events `e`. With `=`, the planner might walk the primary key through other destinations' backlogs.
macro_rules! of_sink { () => { " FROM handstamp.sink_outbox e WHERE (e.destination, e.id) >= ($5, coalesce($4[1], 0)) AND e.destination <= $5 AND" }; }

const ANY_FOR_KAFKA: &str = concat!("SELECT EXISTS (", shards_with_events!(), ")");

const ANY_FOR_SINK: &str = concat!(
    "SELECT (SELECT id",
    of_sink!(),
    is_selected!(),
    "ORDER BY e.destination, e.id LIMIT 1) IS NOT NULL"
);

/// The random order keeps blocked shards from starving the others.
const HOLD_SHARDS: &str =
    concat!(shards_with_events!(), " ORDER BY random() LIMIT 16 FOR UPDATE OF s SKIP LOCKED");

/// Reads up to 250 events and 1 MiB per shard, or a single larger event. The order leaves the planner only the index of
/// refused events.
const NEXT_FOR_KAFKA: &str = concat!(
    "SELECT held.shard, o.id, o.event_id, o.topic, o.message_key, o.payload, o.headers, o.cluster
     FROM unnest($5::int2[]) AS held (shard),
          LATERAL (SELECT first.*, row_number() OVER shard AS place, sum(coalesce(octet_length(payload), 0)) OVER shard AS bytes
                   FROM (SELECT e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers, e.cluster
                         FROM handstamp.outbox e
                         WHERE e.shard = held.shard AND e.id >= coalesce($4[held.shard + 1], 0) AND",
    is_selected!(
        "(SELECT true FROM handstamp.outbox refused
          WHERE refused.retry_at IS NOT NULL AND refused.shard = e.shard AND refused.topic = e.topic
            AND refused.message_key BETWEEN e.message_key AND e.message_key AND refused.id < e.id
          ORDER BY refused.message_key LIMIT 1)"
),
    "ORDER BY e.id LIMIT least($6, 250)) AS first
                   WINDOW shard AS (ORDER BY first.id)) AS o
     WHERE o.place = 1 OR o.bytes <= 1048576
     ORDER BY o.id LIMIT $6"
);

/// Reads up to 2,000 events and 8 MiB, or a single larger event. The cast has the same purpose.
const NEXT_FOR_SINK: &str = concat!(
    "SELECT 0::int2, id, event_id, topic, message_key, payload, headers, NULL::text AS cluster
     FROM (SELECT first.*, row_number() OVER batch AS place, sum(coalesce(octet_length(payload), 0)) OVER batch AS bytes
           FROM (SELECT e.*", of_sink!(),
    is_selected!(
        "EXISTS (SELECT FROM handstamp.sink_outbox refused
                 WHERE refused.retry_at IS NOT NULL AND refused.message_key = e.message_key
                   AND (refused.destination = $5 AND refused.topic = e.topic AND refused.id < e.id)::int4 = 1)"
    ),
    "ORDER BY e.destination, e.id LIMIT least($6, 2000)) AS first
           WINDOW batch AS (ORDER BY first.id)) AS o
     WHERE place = 1 OR bytes <= 8388608
     ORDER BY id"
);

pub(super) async fn has_events(
    connection: &mut PgConnection,
    destination: &str,
    round: &Round,
    floors: &[i64],
) -> sqlx::Result<bool> {
    let exists = match destination {
        KAFKA => bind_round(ANY_FOR_KAFKA, round, floors),
        sink => bind_round(ANY_FOR_SINK, round, floors).bind(sink),
    };
    exists.fetch_one(connection).await
}

pub(super) async fn waiting_events(
    connection: &mut PgConnection,
    destination: &str,
    shards: &[i16],
    round: &Round,
    floors: &[i64],
) -> sqlx::Result<Vec<WaitingEvent>> {
    let next = match destination {
        KAFKA => bind_round(NEXT_FOR_KAFKA, round, floors).bind_list(shards),
        sink => bind_round(NEXT_FOR_SINK, round, floors).bind(sink),
    };
    next.bind(i64::from(round.size)).fetch_all(connection).await
}

pub(super) async fn delete_events(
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

pub(super) async fn defer_events(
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

pub(super) async fn hold_shards(
    connection: &mut PgConnection,
    destination: &str,
    round: &Round,
    floors: &[i64],
) -> sqlx::Result<Option<Vec<i16>>> {
    if destination != KAFKA {
        return Ok(None);
    }
    bind_round(HOLD_SHARDS, round, floors).fetch_all(connection).await.map(Some)
}

pub(super) async fn lock_shards(connection: &mut PgConnection, ids: &[i64]) -> sqlx::Result<()> {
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
