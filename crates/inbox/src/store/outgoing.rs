//! Writes events and enqueued messages in a transaction, for handlers and for application code.

use serde::Serialize;

use super::consumers::{self, ConsumerId};
use super::dead_letters::{self, NewDeadLetter, Reason};
use super::{Store, outbox};
use handstamp_core::key::Key;
use handstamp_core::message::Message;
use handstamp_core::record::{EVENT_ID, Record};

/// The publisher of events that no handler wrote.
pub const APPLICATION: ConsumerId = ConsumerId(0);

/// A connection or transaction that the application owns.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an sqlx transaction or connection",
    label = "pass `&mut transaction`, from `pool.begin()`",
    note = "a pool would write outside your transaction; a handler that takes `Inbox` has its own `publish` and `enqueue`"
)]
pub trait AsConnection: Send {
    /// Its database.
    type Database: Store;

    /// Returns the connection.
    fn as_connection(&mut self) -> &mut <Self::Database as sqlx::Database>::Connection;
}

impl<DB: Store> AsConnection for sqlx::Transaction<'_, DB> {
    type Database = DB;

    fn as_connection(&mut self) -> &mut DB::Connection {
        self
    }
}

#[cfg(feature = "postgres")]
impl AsConnection for sqlx::PgConnection {
    type Database = sqlx::Postgres;

    fn as_connection(&mut self) -> &mut Self {
        self
    }
}

#[cfg(feature = "sqlite")]
impl AsConnection for sqlx::SqliteConnection {
    type Database = sqlx::Sqlite;

    fn as_connection(&mut self) -> &mut Self {
        self
    }
}

/// Writes an event to the outbox, and returns its id. `id` applies unless the record has one.
pub async fn publish<DB: Store>(
    connection: &mut DB::Connection,
    publisher: ConsumerId,
    record: Record,
    id: String,
) -> sqlx::Result<String> {
    let destination = record.destination().to_owned();
    let event = record.into_event(|| id).map_err(|error| sqlx::Error::Encode(error.into()))?;
    outbox::write::<DB>(connection, publisher, &destination, &event).await?;
    Ok(event.event_id)
}

pub fn to_json(payload: &impl Serialize) -> sqlx::Result<Vec<u8>> {
    serde_json::to_vec(payload).map_err(|error| sqlx::Error::Encode(error.into()))
}

/// Stores a message for a consumer's workers.
pub async fn enqueue<DB: Store>(
    connection: &mut DB::Connection,
    consumer: &str,
    payload: Vec<u8>,
    id: &str,
) -> sqlx::Result<()> {
    let key = Key::text(id).map_err(|error| sqlx::Error::Encode(error.into()))?.stored();
    let callee = consumers::named(consumers::all::<DB>(connection).await?, consumer)
        .map_err(|failure| sqlx::Error::Configuration(failure.into()))?;
    let message = Message::builder().header(EVENT_ID, id).payload(payload).build();
    let letter = NewDeadLetter {
        consumer: callee.id,
        reason: Reason::Stored,
        error: "",
        attempts: 0,
        message: &message,
        key: Some(&key),
        order_key: None,
        sequence: None,
        position: None,
        source: dead_letters::DIRECT_SOURCE,
        unit: dead_letters::NO_UNIT,
        retry_in: None,
    };
    dead_letters::park::<DB>(connection, &letter).await.map(drop)
}
