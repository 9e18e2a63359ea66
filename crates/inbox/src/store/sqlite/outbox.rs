use futures_util::TryStreamExt as _;
use serde_json::Value;
use sqlx::query::Query;
use sqlx::sqlite::SqliteArguments;
use sqlx::{Sqlite, SqliteConnection};

use crate::store::outbox::{KAFKA, RefusedEvent, Round, WaitingEvent};
use crate::store::sql::{FromRow as _, Row, sql};

const MAX_EVENTS: u16 = 1_000;
/// The payload bytes after which a round ends.
const MAX_BYTES: usize = 8 << 20;

/// Selects the events `e` of a round in write order. `?1` is the destination, `?2`, `?3` and `?4` are the round's
/// `topics`, `is_isolated` and `retries`, and `?5` is the limit.
///
/// Kafka's table has no index of refused events, so the query collects them once instead of searching for each event.
macro_rules! select_round {
    ($destination:expr, $columns:literal) => {
        match $destination {
            KAFKA => select_round!(@ "* FROM handstamp_outbox WHERE", $columns),
            _ => select_round!(@ "*, NULL AS cluster FROM handstamp_sink_outbox WHERE destination = ?1 AND", $columns),
        }
    };
    (@ $rows:literal, $columns:literal) => {
        concat!(
            "WITH events AS NOT MATERIALIZED (
                 SELECT ", $rows, " (topic IN (SELECT value FROM json_each(?2))) = ?3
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

fn bind_round(
    text: &'static str,
    destination: &str,
    round: &Round,
    limit: u16,
) -> Query<'static, Sqlite, SqliteArguments> {
    let topics = Value::from(round.topics.as_slice()).to_string();
    sqlx::query(text).bind(destination).bind(topics).bind(round.is_isolated).bind(round.retries).bind(limit)
}

pub(super) async fn has_events(
    connection: &mut SqliteConnection,
    destination: &str,
    round: &Round,
) -> sqlx::Result<bool> {
    let first = bind_round(select_round!(destination, "e.id"), destination, round, 1);
    Ok(first.fetch_optional(connection).await?.is_some())
}

pub(super) async fn waiting_events(
    connection: &mut SqliteConnection,
    destination: &str,

    round: &Round,
) -> sqlx::Result<Vec<WaitingEvent>> {
    // Relays lease a whole destination, so there is one shard.
    let text = select_round!(
        destination,
        "0, e.id, e.event_id, e.topic, e.message_key, e.payload, e.headers, e.cluster"
    );
    let mut rows = bind_round(text, destination, round, round.size.min(MAX_EVENTS)).fetch(connection);
    let (mut events, mut bytes) = (Vec::new(), 0);
    while bytes < MAX_BYTES
        && let Some(row) = rows.try_next().await?
    {
        let waiting = WaitingEvent::from_row(&Row::<Sqlite>::new(row))?;
        bytes += waiting.event.payload.as_ref().map_or(0, Vec::len);
        events.push(waiting);
    }
    Ok(events)
}

pub(super) async fn delete_events(
    connection: &mut SqliteConnection,
    destination: &str,
    events: &[(i16, i64)],
) -> sqlx::Result<()> {
    let delete = match destination {
        KAFKA => "DELETE FROM handstamp.outbox WHERE id {in $1}",
        _ => "DELETE FROM handstamp.sink_outbox WHERE id {in $1}",
    };
    let ids: Vec<_> = events.iter().map(|&(_, id)| id).collect();
    sql(delete).bind_list(ids).execute(connection).await.map(drop)
}

pub(super) async fn defer_events(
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
    let events: Value = events
        .iter()
        .map(|event| serde_json::json!([event.id, event.error, event.retry_in_seconds]))
        .collect();
    sqlx::query(update).bind(events.to_string()).execute(connection).await.map(drop)
}
