//! Takes a durable consumer that is behind the bookmarks past the processed messages.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use handstamp_core::source::SourceError;

use crate::api::ConsumerInfo;
use crate::bookmark::Span;

pub(crate) struct CatchUp {
    processed: Vec<Span>,
    /// The sequence from which the inbox has the key of every processed message. Those are reread like any duplicate,
    /// which also recovers what a restored database has lost.
    keys_from: AtomicU64,
    /// The highest floor that the consumer has reported.
    reached: AtomicU64,
}

impl CatchUp {
    pub fn new(processed: Vec<Span>, keys_from: u64, consumer: &ConsumerInfo) -> Self {
        Self { processed, keys_from: keys_from.into(), reached: consumer.floor().into() }
    }

    /// Records the consumer's state, and returns whether it has passed the bookmarks.
    pub fn observe(&self, consumer: &ConsumerInfo) -> bool {
        let reached = self.reached.fetch_max(consumer.floor(), Relaxed).max(consumer.floor());
        // The floor of a filtered consumer stays at its last message.
        consumer.is_drained() || self.processed.iter().all(|span| span.floor <= reached)
    }

    /// Returns whether a message must not be applied. `info` fetches the consumer's state.
    pub async fn skips(
        &self,
        subject: &[u8],
        sequence: u64,
        info: impl Future<Output = Result<ConsumerInfo, SourceError>>,
    ) -> Result<bool, SourceError> {
        let is_processed = |span: &Span| sequence <= span.floor && span.filter.matches(subject);
        if sequence >= self.keys_from.load(Relaxed) || !self.processed.iter().any(is_processed) {
            return Ok(false);
        }
        // Either this copy has waited in the socket, or an operator has reset the consumer to have it applied.
        let is_reset = sequence <= self.reached.load(Relaxed) && info.await?.floor() < sequence;
        if is_reset {
            self.keys_from.store(0, Relaxed);
        }
        Ok(!is_reset)
    }
}
