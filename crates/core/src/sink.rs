//! The interface between the outbox relay and a broker.

use std::time::Duration;

use crate::error::BoxError;
pub use crate::record::NewEvent;
#[doc(hidden)]
pub use crate::record::{KAFKA, check_destination};

/// Sends outbox events to a broker. Register it with `WorkerBuilder::publish_to`.
pub trait Sink: Send {
    /// Sends events and waits up to `limit`. Returns one result per event, in the same order.
    ///
    /// Events with the same topic and key must arrive in order: if one is not acknowledged, leave the later ones
    /// [`Pending`](Sent::Pending). The relay drops the future after twice `limit`, so return the results that
    /// you have once `limit` has passed.
    ///
    /// # Errors
    /// After an error, a panic or a timeout, the relay sends all the events again, in smaller calls of one topic each.
    fn send(
        &mut self,
        events: &[&NewEvent],
        limit: Duration,
    ) -> impl Future<Output = Result<Vec<Sent>, BoxError>> + Send;

    /// Describes the settings that decide where an event ends up. All relays of a destination must agree on them.
    #[doc(hidden)]
    fn outbox_route(&mut self) -> impl Future<Output = Result<Option<String>, BoxError>> + Send {
        async { Ok(None) }
    }
}

/// The outcome of sending an event.
#[derive(Debug)]
pub enum Sent {
    /// The broker stored the event durably. The relay deletes it.
    Acknowledged,
    /// The record or its topic was rejected. The relay retries it every ten seconds, and holds back its key.
    Refused {
        /// The reason, which `handstamp outbox list` shows.
        error: String,
        /// The events that the rejection applies to.
        refused: RefusalScope,
    },
    /// The event has not been sent yet.
    Pending,
    /// The broker may or may not have received the event. The relay logs this error and sends the event again,
    /// separately from other topics.
    Unknown(String),
}

/// The events that a rejection applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalScope {
    /// Only this record. A retry is unlikely to succeed.
    Record,
    /// Every record for the topic, until an operator intervenes. The relay tries a few of them every ten seconds.
    Topic,
}
