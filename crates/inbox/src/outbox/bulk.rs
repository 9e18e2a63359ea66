//! Inserts many events with one statement, on PostgreSQL.

use super::publish::EventOrigin;
use crate::db::{Fragments, Session, Value, expand, id_sequences};
use handstamp_core::record::{KAFKA, NewEvent};

/// Returns no row if it inserted every event, and otherwise their number and time. It reads no column, because a publisher
/// may only have the privilege to insert.
///
/// Not every library can bind an array. So the events' bytes are one parameter, and their lengths are the texts of arrays.
/// Subqueries hide the arrays' size, which could make PostgreSQL plan each execution again.
const INSERT: &str = "
    -- :consumer, :route, :count, :bytes, :shards, :starts, :ids, :topics, :headers, :keys, :payloads
    WITH inserted AS (
        INSERT INTO {table} ({route_columns}, consumer, event_id, topic, headers, message_key, payload)
        SELECT {route}, :consumer, convert_from(substr(:bytes, start, id), 'UTF8'),
               convert_from(substr(:bytes, start + id, topic), 'UTF8'), substr(:bytes, start + id + topic, headers),
               substr(:bytes, start + id + topic + headers, key),
               substr(:bytes, start + id + topic + headers + coalesce(key, 0), payload)
        FROM unnest((SELECT :shards::int2[]), (SELECT :starts::int4[]), (SELECT :ids::int4[]), (SELECT :topics::int4[]),
                    (SELECT :headers::int4[]), (SELECT :keys::int4[]), (SELECT :payloads::int4[]))
             WITH ORDINALITY AS event (shard, start, id, topic, headers, key, payload, place)
        ORDER BY place ON CONFLICT DO NOTHING RETURNING 1
    )
    SELECT ARRAY[count(*), {micros now()}]::text FROM inserted HAVING count(*) < :count";

/// Deletes the rows of an [`INSERT`], given its answer. They are the last that its transaction wrote.
const UNDO: &str = "
    -- :answer, :ids
    DELETE FROM {table} WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM {table}
        WHERE {micros written_at} = (:answer::int8[])[2] AND event_id IN (SELECT json_array_elements_text(:ids::json))
        ORDER BY id DESC LIMIT (:answer::int8[])[1]))";

const OF_KAFKA: Fragments =
    &[("table", "handstamp.outbox"), ("route_columns", "shard, cluster"), ("route", "shard, :route")];
const OF_SINK: Fragments =
    &[("table", "handstamp.sink_outbox"), ("route_columns", "destination"), ("route", ":route")];

/// Inserts the events in their order. Returns `false`, and leaves none, if a row's id was taken.
pub(super) async fn insert(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    destination: &str,
    events: &[NewEvent],
) -> sqlx::Result<bool> {
    let (insert, undo, route) = match destination {
        KAFKA => (expand!(INSERT, OF_KAFKA), expand!(UNDO, OF_KAFKA), origin.cluster),
        sink => (expand!(INSERT, OF_SINK), expand!(UNDO, OF_SINK), Some(sink)),
    };
    let (bytes, arrays) = pack(events);
    let mut values = vec![
        Value::Integer(origin.consumer.0.into()),
        Value::Text(route),
        Value::Integer(i64::try_from(events.len()).unwrap_or(i64::MAX)),
        Value::from(bytes.as_slice()),
    ];
    values.extend(arrays.iter().map(|array| Value::from(array.as_str())));
    let Some(answer) = session.fetch(insert, &values).await?.pop() else { return Ok(true) };
    // The repair comes first because it outlasts a rollback, so a role that may not delete fails only once.
    id_sequences::repair_in(session).await?;
    // Ids give the order, so a skipped event must be inserted before its successors.
    let ids: serde_json::Value = events.iter().map(|event| event.event_id.as_str()).collect();
    let ids = ids.to_string();
    session.fetch(undo, &[answer.as_str().into(), ids.as_str().into()]).await.map(|_| false)
}

pub(super) fn size(event: &NewEvent) -> usize {
    fields(event).into_iter().flatten().map(<[u8]>::len).sum()
}

fn fields(event: &NewEvent) -> [Option<&[u8]>; 5] {
    [
        Some(event.event_id.as_bytes()),
        Some(event.topic.as_bytes()),
        Some(event.headers.as_encoded()),
        event.key.as_deref(),
        event.payload.as_deref(),
    ]
}

/// Returns the parameters of [`INSERT`] from `:bytes` on.
fn pack(events: &[NewEvent]) -> (Vec<u8>, [String; 7]) {
    let mut bytes = Vec::<u8>::with_capacity(events.iter().map(size).sum());
    let mut columns = <[Vec<Option<usize>>; 7]>::default();
    for event in events {
        let [shards, starts, lengths @ ..] = &mut columns;
        shards.push(usize::try_from(event.shard()).ok());
        starts.push(Some(bytes.len() + 1));
        for (column, field) in lengths.iter_mut().zip(fields(event)) {
            column.push(field.map(<[u8]>::len));
            bytes.extend_from_slice(field.unwrap_or_default());
        }
    }
    (bytes, columns.map(|column| serde_json::json!(column).to_string().replace('[', "{").replace(']', "}")))
}
