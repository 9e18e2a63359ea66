//! Sets and cancels timers.

use std::time::Duration;

use sqlx::Pool;
use uuid::Uuid;

use crate::failure::Failure;
use crate::follow_up::{DueTime, Recipient, TimerName};
use crate::store::dead_letters::{self, DeadLetter};
use crate::store::outgoing::EventOrigin;
use crate::store::sql::{Session, Syntax, Timed as _, Value, sql};
use crate::store::transaction::{HOUSEKEEPING, Transaction};
use crate::store::{Store, id_sequences, outgoing, transitions};
use handstamp_core::message::Message;
use handstamp_core::record::{EVENT_ID, NewEvent};

/// Sets a timer, which replaces one with the same recipient and name.
pub(crate) async fn set(
    session: &mut dyn Session,
    origin: EventOrigin<'_>,
    recipient: &Recipient,
    event: &NewEvent,
    due: DueTime,
    name: Option<&str>,
) -> sqlx::Result<()> {
    const INSERT: &str = "
        INSERT INTO handstamp.timers
            (name, consumer, destination, topic, id, due_ms, publisher, event_id, message_key, payload, headers, cluster, turn)
        SELECT $1, id, $3, $4, $5, {greatest {unix_ms} + $6, $7}, $8, $9, $10, $11, $12, $13, $14
        FROM (SELECT id FROM handstamp.consumers WHERE name = $2 UNION ALL SELECT 0 WHERE $2 IS NULL) AS recipient
        WHERE true
        ON CONFLICT (name, consumer, destination, topic) WHERE name IS NOT NULL DO UPDATE
        SET id = excluded.id, due_ms = excluded.due_ms, publisher = excluded.publisher, event_id = excluded.event_id,
            message_key = excluded.message_key, payload = excluded.payload, headers = excluded.headers,
            cluster = excluded.cluster, turn = excluded.turn
        RETURNING ''";
    let [consumer, destination, topic] = columns(recipient);
    let id = Uuid::now_v7().to_string();
    let values = [
        Value::Text(name),
        consumer,
        destination,
        topic,
        id.as_str().into(),
        Value::Integer(due.delay_ms),
        Value::Integer(due.unix_ms),
        Value::Integer(origin.consumer.0.into()),
        event.event_id.as_str().into(),
        Value::Bytes(event.key.as_deref()),
        Value::Bytes(event.payload.as_deref()),
        event.headers.as_encoded().into(),
        Value::Text(origin.cluster),
        Value::Integer(turn(event.key.as_deref()).into()),
    ];
    // The consumer may be registered between the two statements.
    for _ in 0..2 {
        if session.has_rows(INSERT, &values).await? {
            return Ok(());
        }
        if let Recipient::Consumer(consumer) = recipient {
            outgoing::require_consumer(session, consumer).await?;
        }
    }
    Err(id_sequences::unwritten("timers"))
}

/// Returns whether the timer was still waiting.
pub(crate) async fn cancel(session: &mut dyn Session, timer: &TimerName) -> sqlx::Result<bool> {
    let delete = match session.syntax() {
        Syntax::Postgres => "SELECT * FROM handstamp.cancel_timer($1, $2, $3, $4)",
        Syntax::Sqlite => {
            "DELETE FROM handstamp.timers WHERE name = $1 AND destination = $3 AND topic = $4
               AND consumer = iif($2 IS NULL, 0, (SELECT id FROM handstamp.consumers WHERE name = $2)) RETURNING ''"
        }
    };
    let [consumer, destination, topic] = columns(&timer.recipient);
    session.has_rows(delete, &[timer.name.as_str().into(), consumer, destination, topic]).await
}

/// Spreads a recipient's keys over a few turns, so that a search can visit them all.
fn turn(key: Option<&[u8]>) -> i32 {
    key.map_or(0, |key| 1 + dead_letters::turn(key) % 63)
}

fn columns(recipient: &Recipient) -> [Value<'_>; 3] {
    match recipient {
        Recipient::Consumer(name) => [name.as_str(), "", ""].map(Value::from),
        Recipient::Topic { destination, topic } => {
            [Value::Text(None), destination.as_str().into(), topic.as_str().into()]
        }
    }
}

/// Turns a job into a timer, unless an operator or another worker has ended it. An ordered job stays, so that its
/// successors wait. See [`DeadLetter::is_job`].
pub async fn postpone<DB: Store>(pool: &Pool<DB>, job: &DeadLetter, delay: Duration) -> Result<(), Failure> {
    if job.order_key.is_some() {
        return transitions::postpone(pool, job.id, delay).await;
    }
    let event_id =
        String::from_utf8_lossy(job.headers.get_all(EVENT_ID).flatten().next().unwrap_or_default());
    let headers = job.headers.iter().filter(|(name, _)| *name != EVENT_ID.as_bytes());
    let headers = headers
        .fold(Message::builder(), |all, (name, value)| all.header(name, value.unwrap_or_default()))
        .build()
        .headers();
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    let connection = transaction.connection();
    let moved = async {
        let copied = sql("
            INSERT INTO handstamp.timers
                (id, due_ms, event_id, headers, consumer, publisher, attempts, payload, destination, topic, message_key, turn)
            SELECT $2, {unix_ms} + $3, $4, $5, consumer, consumer, attempts, payload, '', '', message_key, $6
            FROM handstamp.dead_letters
            WHERE id = $1 AND (reason = 'stored' AND replay_at IS NOT NULL AND closed_at IS NULL) IS TRUE {FOR UPDATE}")
        .persistent(false).bind(job.id).bind(Uuid::now_v7().to_string()).bind(DueTime::after(delay).delay_ms).bind(&*event_id).bind(headers.as_encoded()).bind(turn(job.message_key.as_deref())).execute(connection).await?;
        if copied == 1 {
            transitions::remove::<DB>(connection, job.id).await?;
        }
        Ok(())
    };
    moved.timed::<DB>("postponing a job").await?;
    transaction.commit().await
}
