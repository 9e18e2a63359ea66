//! Publishing from application code.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Serialize;
use uuid::Uuid;

use handstamp_core::record::{KAFKA, Record};
use handstamp_inbox::store::Store;
use handstamp_inbox::store::outgoing::{self, APPLICATION, AsConnection};

/// Publishes events and enqueues work inside the application's own transactions.
///
/// Get it from [`WorkerBuilder::outbox`](crate::WorkerBuilder::outbox), which also makes that worker send the events. It
/// is cheap to clone.
///
/// ```no_run
/// use handstamp::{BoxError, Outbox, Record};
///
/// async fn place_order(pool: &sqlx::PgPool, outbox: &Outbox, id: &str) -> Result<(), BoxError> {
///     let mut tx = pool.begin().await?;
///     sqlx::query("INSERT INTO orders (id) VALUES ($1)").bind(id).execute(&mut *tx).await?;
///     let event = serde_json::json!({ "type": "placed", "order": id });
///     outbox.publish(&mut tx, Record::to("orders").key(id).json(&event)?).await?;
///     Ok(tx.commit().await?)
/// }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Outbox {
    /// Tells the worker's relay that its service publishes to Kafka.
    has_published: Option<Arc<AtomicBool>>,
}

impl Outbox {
    /// Creates an outbox for a test, or for a process without a worker. Its events wait until `handstamp relay` or a
    /// publishing worker in another process sends them.
    #[must_use]
    pub const fn without_relay() -> Self {
        Self { has_published: None }
    }

    pub(crate) fn of_worker() -> Self {
        Self { has_published: Some(Arc::default()) }
    }

    pub(crate) fn has_published(&self) -> bool {
        self.has_published.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed))
    }

    /// Publishes an event if and only if `transaction` commits. Returns the event's id, by default a version 7 UUID.
    ///
    /// An idle relay finds the event within 200 ms of the commit. Delivery is at least once.
    ///
    /// Of two events with the same topic and key, the first is sent first if it was published earlier in the same
    /// transaction, or its transaction had committed when the second was published. So publish *after* the statement that
    /// locks the entity's row, and its events follow the order of its changes. Otherwise, concurrent transactions have no
    /// order. If the broker refuses an event, later ones that were already in flight can also pass it.
    ///
    /// # Errors
    /// Fails if the record is invalid or the database fails.
    pub async fn publish<C: AsConnection>(
        &self,
        transaction: &mut C,
        record: Record,
    ) -> sqlx::Result<String> {
        let id = Uuid::now_v7().to_string();
        if let Some(flag) = self.has_published.as_ref().filter(|_| record.destination() == KAFKA) {
            flag.store(true, Ordering::Relaxed);
        }
        outgoing::publish::<C::Database>(transaction.as_connection(), APPLICATION, record, id).await
    }

    /// Enqueues a payload for a consumer's handler if and only if `transaction` commits, as
    /// [`Inbox::enqueue`](crate::Inbox::enqueue) does. Returns the message's id, a version 7 UUID. Enqueued messages have no
    /// guaranteed order.
    ///
    /// # Errors
    /// Fails if no worker has registered the consumer, the payload cannot be serialized as JSON, or the database fails.
    pub async fn enqueue<C: AsConnection>(
        &self,
        transaction: &mut C,
        consumer: &str,
        payload: &impl Serialize,
    ) -> sqlx::Result<String> {
        enqueue::<C::Database>(transaction.as_connection(), consumer, outgoing::to_json(payload)?).await
    }
}

async fn enqueue<DB: Store>(
    connection: &mut DB::Connection,
    consumer: &str,
    payload: Vec<u8>,
) -> sqlx::Result<String> {
    let id = Uuid::now_v7().to_string();
    DB::reserve(connection).await?;
    outgoing::enqueue::<DB>(connection, consumer, payload, &id).await.map(|()| id)
}
