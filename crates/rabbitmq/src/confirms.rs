//! Turns publisher confirms and returned messages into one result per event, even if only some have arrived.

use std::collections::HashSet;

use futures_util::FutureExt as _;
use handstamp_core::record::NewEvent;
use handstamp_core::sink::{RefusalScope, Sent};
use lapin::types::ShortString;
use lapin::{Confirmation, PublisherConfirm};

/// The confirms of events that were published together, in their order.
///
/// lapin attaches a returned message to whichever confirm completes next, so returns are matched by content. An
/// acknowledgement proves delivery only once every return that preceded it has been seen.
#[derive(Default)]
pub(crate) struct Confirms {
    slots: Vec<Slot>,
    /// The routing key and message id of each returned message.
    returned: HashSet<(String, Option<ShortString>)>,
}

enum Slot {
    Waiting(PublisherConfirm),
    /// If it carried a return, lapin may have buffered further ones, including this event's.
    Acknowledged {
        carried_return: bool,
    },
    Refused(String, RefusalScope),
    Failed,
}

impl Confirms {
    /// Adds a published event.
    pub fn expect(&mut self, confirm: PublisherConfirm) {
        self.slots.push(Slot::Waiting(confirm));
    }

    /// Adds an event that cannot be published.
    pub fn refuse(&mut self, error: String) {
        self.slots.push(Slot::Refused(error, RefusalScope::Record));
    }

    /// Waits for all confirms. Those that have arrived survive an error or a cancellation.
    pub async fn wait(&mut self) -> lapin::Result<()> {
        for index in 0..self.slots.len() {
            if let Slot::Waiting(confirm) = &mut self.slots[index] {
                let confirmed = confirm.await;
                self.record(index, confirmed)?;
            }
        }
        Ok(())
    }

    /// Returns each event's result, or `None` if it is unconfirmed.
    pub fn into_results(mut self, events: &[&NewEvent]) -> Vec<Option<Sent>> {
        // Confirms arrive concurrently. A pass that finds none proves that no earlier return was missed.
        while self.collect_arrived() {}
        let is_complete = self.slots.len() == events.len()
            && !self.slots.iter().any(|slot| matches!(slot, Slot::Waiting(_) | Slot::Failed));
        let mut slots = self.slots.into_iter();
        let results = events.iter().map(|event| {
            let slot = slots.next()?;
            if self.returned.contains(&(event.topic.clone(), message_id(event))) {
                let error =
                    format!("RabbitMQ has no queue for routing key `{}`; declare or bind one", event.topic);
                return Some(Sent::Refused { error, refused: RefusalScope::Topic });
            }
            match slot {
                Slot::Acknowledged { carried_return } => {
                    (is_complete || !carried_return).then_some(Sent::Acknowledged)
                }
                Slot::Refused(error, refused) => Some(Sent::Refused { error, refused }),
                Slot::Waiting(_) | Slot::Failed => None,
            }
        });
        results.collect()
    }

    /// Records the confirms that have arrived, and returns whether there were any.
    fn collect_arrived(&mut self) -> bool {
        let mut has_found = false;
        for index in 0..self.slots.len() {
            if let Slot::Waiting(confirm) = &mut self.slots[index]
                && let Some(confirmed) = confirm.now_or_never()
            {
                let _reported_by_wait = self.record(index, confirmed);
                has_found = true;
            }
        }
        has_found
    }

    fn record(&mut self, index: usize, confirmed: lapin::Result<Confirmation>) -> lapin::Result<()> {
        self.slots[index] = Slot::Failed;
        let confirmation = confirmed?;
        let (is_ack, returned) = (confirmation.is_ack(), confirmation.take_message());
        self.slots[index] = if is_ack {
            Slot::Acknowledged { carried_return: returned.is_some() }
        } else {
            let error = "RabbitMQ rejected the message; check whether the queue is full or unavailable";
            Slot::Refused(error.into(), RefusalScope::Topic)
        };
        self.returned.extend(returned.map(|returned| {
            (returned.delivery.routing_key.to_string(), returned.delivery.properties.message_id().clone())
        }));
        Ok(())
    }
}

/// Returns the event's id if it fits the property. The `event_id` header always has it.
pub(crate) fn message_id(event: &NewEvent) -> Option<ShortString> {
    ShortString::try_new(&event.event_id).ok()
}
