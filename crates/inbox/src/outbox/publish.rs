//! Inserts events. Each function starts with a write, because SQLite may refuse one after a read.

use super::bulk;
use crate::db::hints::{self, WorkKind};
use crate::db::{ConsumerId, Session, Syntax, Value, chunks, id_sequences};
use handstamp_core::record::{KAFKA, NewEvent};

/// The publisher of events that no handler wrote.
pub const APPLICATION: ConsumerId = ConsumerId(0);

/// Who writes an event.
#[derive(Clone, Copy, Debug)]
pub struct EventOrigin<'a> {
    pub consumer: ConsumerId,
    /// The Kafka cluster of its worker, if it has one.
    pub cluster: Option<&'a str>,
}

/// Writes events to the outbox, in their order.
pub(crate) async fn publish_all(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    destination: &str,
    events: &[NewEvent],
) -> sqlx::Result<()> {
    for events in chunks(events, bulk::size) {
        let is_bulk = match session.syntax() {
            Syntax::Postgres => events.len() > 1,
            // It has no round trips to save.
            Syntax::Sqlite => false,
        };
        if is_bulk && bulk::insert(session, origin, destination, events).await? {
            hints::send(WorkKind::Events, destination, origin.consumer != APPLICATION);
        } else {
            for event in events {
                publish(session, origin, destination, event).await?;
            }
        }
    }
    Ok(())
}

/// Writes an event to the outbox.
pub(crate) async fn publish(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    destination: &str,
    event: &NewEvent,
) -> sqlx::Result<()> {
    let (insert, place) = match (destination, session.syntax()) {
        (KAFKA, Syntax::Postgres) => (
            "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers, cluster)
             VALUES ($1, $2, $3, $4, $5, $6, $7, $8) ON CONFLICT DO NOTHING RETURNING ''",
            Value::Integer(event.shard().into()),
        ),
        (KAFKA, Syntax::Sqlite) => (
            "INSERT INTO handstamp.outbox (consumer, event_id, topic, message_key, payload, headers, cluster)
             VALUES ($2, $3, $4, $5, $6, $7, $8) RETURNING ''",
            Value::Integer(0),
        ),
        (sink, _) => (
            "INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
             VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT DO NOTHING RETURNING ''",
            sink.into(),
        ),
    };
    let values = [
        place,
        Value::Integer(origin.consumer.0.into()),
        event.event_id.as_str().into(),
        event.topic.as_str().into(),
        Value::Bytes(event.key.as_deref()),
        Value::Bytes(event.payload.as_deref()),
        event.headers.as_encoded().into(),
        Value::Text(origin.cluster),
    ];
    let values = if destination == KAFKA { &values[..] } else { &values[..7] };
    for _ in 0..id_sequences::INSERT_ATTEMPTS {
        if session.has_rows(insert, values).await? {
            hints::send(WorkKind::Events, destination, origin.consumer != APPLICATION);
            return Ok(());
        }
        id_sequences::repair_in(session).await?;
    }
    Err(id_sequences::unwritten("the outbox"))
}
