//! Inserts events and jobs. Each function starts with a write, because SQLite may refuse one after a read.

use super::consumers::{self, ConsumerId};
use super::dead_letters::{DIRECT_SOURCE, NO_UNIT, digest, turn};
use super::poll::WorkKind;
use super::sql::{Session, Syntax, Value};
use super::{hints, id_sequences, order_keys, transitions};
use handstamp_core::key::Key;
use handstamp_core::message::Message;
use handstamp_core::record::{EVENT_ID, KAFKA, NewEvent};

/// The publisher of events that no handler wrote.
pub const APPLICATION: ConsumerId = ConsumerId(0);

/// Who writes an event.
#[derive(Clone, Copy, Debug)]
pub struct EventOrigin<'a> {
    pub consumer: ConsumerId,
    /// The Kafka cluster of its worker, if it has one.
    pub cluster: Option<&'a str>,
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
            Value::Integer(event.shard().into())),
        (KAFKA, Syntax::Sqlite) => (
            "INSERT INTO handstamp.outbox (consumer, event_id, topic, message_key, payload, headers, cluster)
             VALUES ($2, $3, $4, $5, $6, $7, $8) RETURNING ''",
            Value::Integer(0)),
        (sink, _) => (
            "INSERT INTO handstamp.sink_outbox (destination, consumer, event_id, topic, message_key, payload, headers)
             VALUES ($1, $2, $3, $4, $5, $6, $7) ON CONFLICT DO NOTHING RETURNING ''",
            sink.into()),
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
            hints::send(WorkKind::Events, destination);
            return Ok(());
        }
        id_sequences::repair_in(session).await?;
    }
    Err(id_sequences::unwritten("the outbox"))
}

/// Stores a job for a consumer's workers, unless it already waits. `attempts` counts its earlier failures.
pub(crate) async fn enqueue(
    session: &mut dyn Session,
    consumer: &str,
    job: &NewEvent,
    attempts: i32,
) -> sqlx::Result<()> {
    const FIND_OPEN: &str = r#"
        SELECT '' FROM handstamp.dead_letters
        WHERE consumer = (SELECT id FROM handstamp.consumers WHERE name = $1) AND source = $2 AND payload_digest = $3
          AND "offset" IS NULL AND closed_at IS NULL"#;

    let key = Key::text(&job.event_id).map_err(|error| sqlx::Error::Encode(error.into()))?.stored();
    let message = Message::builder()
        .header(EVENT_ID, &job.event_id)
        .payload(job.payload.as_deref().unwrap_or_default())
        .build();
    let headers = [message.headers().as_encoded(), job.headers.as_encoded()].concat();
    let digest = digest(&message, Some(&key));
    let order_key = job.key.as_deref().and_then(|key| order_keys::digest(DIRECT_SOURCE, 0, key));
    let values = [
        consumer.into(),
        DIRECT_SOURCE.into(),
        digest[..].into(),
        key[..].into(),
        Value::Bytes(message.payload()),
        headers[..].into(),
        Value::Integer(attempts.into()),
        Value::Integer(NO_UNIT.into()),
        Value::Bytes(job.key.as_deref()),
        Value::Bytes(order_key.as_ref().map(<[u8; 16]>::as_slice)),
        Value::Integer(job.key.as_deref().map_or(-1, turn).into()),
    ];
    for _ in 0..id_sequences::INSERT_ATTEMPTS {
        if transitions::insert_job(session, &values).await? {
            hints::send(WorkKind::Due, consumer);
            return Ok(());
        }
        require_consumer(session, consumer).await?;
        if transitions::remove_closed_job(session, &values[..3]).await? {
            continue;
        }
        if session.has_rows(FIND_OPEN, &values[..3]).await? {
            return Ok(());
        }
        id_sequences::repair_in(session).await?;
    }
    Err(id_sequences::unwritten("dead_letters"))
}

pub(super) async fn require_consumer(session: &mut dyn Session, consumer: &str) -> sqlx::Result<()> {
    let names = session.fetch("SELECT name FROM handstamp.consumers ORDER BY name", &[]).await?;
    if names.iter().any(|name| name == consumer) {
        return Ok(());
    }
    Err(sqlx::Error::Configuration(consumers::unknown(consumer, &names).into()))
}
