//! Keeps a source's rereads from applying a message that has a dead letter.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::broker::BrokerFeed;
use super::erased::AnyReceipt;
use super::feed::Binding;
use handstamp_core::source::{Delivery, Settle};
use handstamp_inbox::store::Store;
use handstamp_inbox::store::dead_letters::rereads;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Short, because the other deliveries are not extended meanwhile.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);

impl<DB: Store> BrokerFeed<DB> {
    /// Acknowledges the reread messages that have a dead letter, and returns the other deliveries.
    pub(super) async fn skip_parked(
        &self,
        deliveries: Vec<Delivery<AnyReceipt>>,
    ) -> Vec<Delivery<AnyReceipt>> {
        let Binding { context, consumer, id, name, reporter, .. } = &self.binding;
        let messages: Vec<_> =
            deliveries.iter().filter(|delivery| delivery.reread).map(|delivery| &delivery.message).collect();
        if messages.is_empty() {
            return deliveries;
        }
        // Failing the receive would close the source, and cost every held message a delivery.
        let letters = loop {
            match rereads::candidates(&context.pool, *id, name, &messages).await {
                Ok(letters) => break letters,
                Err(failure) => reporter.statement_failed(&failure),
            }
            sleep(RETRY_DELAY).await;
        };
        let (parked, others): (Vec<_>, Vec<_>) = deliveries.into_iter().partition(|delivery| {
            let message = &delivery.message;
            delivery.reread
                && letters.iter().any(|letter| letter.matches(message, || consumer.stored_key_alone(message)))
        });
        if !parked.is_empty() {
            self.has_received.store(true, Ordering::Relaxed);
            let receipts: Vec<_> = parked.iter().map(|delivery| &delivery.receipt).collect();
            // If this fails, they are redelivered and skipped again.
            let _unconfirmed = timeout(ACK_TIMEOUT, self.source.settle(&receipts, Settle::Ack)).await;
        }
        others
    }
}
