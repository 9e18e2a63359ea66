//! Keeps a source's rereads from applying a message that was processed before, or that has a dead letter.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::broker::BrokerFeed;
use super::erased::AnyReceipt;
use super::feed::Binding;
use handstamp_core::message::Message;
use handstamp_core::source::{Delivery, Settle};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::in_shell;
use handstamp_inbox::dead_letters::rereads::{self, Reread};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Short, because the other deliveries are not extended meanwhile.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);

impl<DB: Store> BrokerFeed<DB> {
    /// Acknowledges the messages that a bookmark shows as processed, and returns the other deliveries.
    pub(super) async fn skip_processed(
        &self,
        deliveries: Vec<Delivery<AnyReceipt>>,
    ) -> Vec<Delivery<AnyReceipt>> {
        if !deliveries.iter().any(|delivery| delivery.processed) {
            return deliveries;
        }
        let Binding { consumer, name, reporter, .. } = &self.binding;
        if reporter.should_log("skip processed messages").is_some() {
            tracing::warn!(
                consumer = consumer.name(),
                source = &**name,
                "skipping messages that the bookmark shows as processed. To apply them again, as after a database \
                 restore, stop the workers for five minutes, run `handstamp progress drop {} --topic {} --yes`, and then \
                 move the broker's position back",
                in_shell(consumer.name()),
                in_shell(name)
            );
        }
        let (processed, others): (Vec<_>, Vec<_>) =
            deliveries.into_iter().partition(|delivery| delivery.processed);
        self.skip(&processed).await;
        others
    }

    /// Acknowledges the reread messages that have a dead letter, and returns the other deliveries.
    pub(super) async fn skip_parked(
        &self,
        deliveries: Vec<Delivery<AnyReceipt>>,
    ) -> Vec<Delivery<AnyReceipt>> {
        let Binding { context, consumer, id, name, reporter, .. } = &self.binding;
        let read_key = |message: &Message| consumer.stored_key_alone(message);
        let mut messages = Vec::new();
        for Delivery { message, .. } in deliveries.iter().filter(|delivery| delivery.reread) {
            // Nothing counts a crash here, so a function that crashes would do so indefinitely.
            let key = if consumer.spec().key.has_function() { None } else { read_key(message) };
            messages.push(Reread::new(message, key.as_deref()));
        }
        if messages.is_empty() {
            return deliveries;
        }
        // Failing the receive would close the source, and cost every in-flight message a delivery.
        let letters = loop {
            match rereads::candidates(&context.pool, *id, name, &messages).await {
                Ok(letters) => break letters,
                Err(failure) => reporter.statement_failed(&failure),
            }
            sleep(RETRY_DELAY).await;
        };
        let has_letter: Vec<bool> = messages
            .iter()
            .map(|reread| letters.iter().any(|letter| letter.matches(reread, &read_key)))
            .collect();
        let mut has_letter = has_letter.into_iter();
        let (parked, others): (Vec<_>, Vec<_>) =
            deliveries.into_iter().partition(|delivery| delivery.reread && has_letter.next() == Some(true));
        if !parked.is_empty() {
            tracing::info!(
                consumer = consumer.name(),
                source = &**name,
                messages = parked.len(),
                "skipped reread messages that have a dead letter"
            );
            self.skip(&parked).await;
        }
        others
    }

    async fn skip(&self, deliveries: &[Delivery<AnyReceipt>]) {
        self.has_received.store(true, Ordering::Relaxed);
        let receipts: Vec<_> = deliveries.iter().map(|delivery| &delivery.receipt).collect();
        // If this fails, they are redelivered and skipped again.
        let _unconfirmed = timeout(ACK_TIMEOUT, self.source.settle(&receipts, Settle::Ack)).await;
    }
}
