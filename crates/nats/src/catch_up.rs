//! Takes a durable consumer that is behind the bookmarks past the processed messages.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use handstamp_core::source::SourceError;

use crate::api::ConsumerInfo;
use crate::bookmark::Span;
use crate::delivery::StreamMessage;

pub(crate) struct CatchUp {
    processed: Vec<Span>,
    /// Whether an operator has reset the consumer, which overrules the bookmarks.
    is_reset: AtomicBool,
    /// The highest floor that the consumer has reported.
    reached: AtomicU64,
}

impl CatchUp {
    pub fn new(processed: Vec<Span>, consumer: &ConsumerInfo) -> Self {
        Self { processed, is_reset: false.into(), reached: consumer.floor().into() }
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
        message: &StreamMessage,
        info: impl Future<Output = Result<ConsumerInfo, SourceError>>,
    ) -> Result<bool, SourceError> {
        let sequence = message.stream_sequence;
        let is_processed = |span: &Span| {
            span.after < sequence && sequence <= span.floor && span.filter.matches(message.subject())
        };
        if self.is_reset.load(Relaxed) || !self.processed.iter().any(is_processed) {
            return Ok(false);
        }
        // Either this copy has waited in the socket, or an operator has reset the consumer to have it applied.
        let is_reset = sequence <= self.reached.load(Relaxed) && info.await?.floor() < sequence;
        self.is_reset.fetch_or(is_reset, Relaxed);
        Ok(!is_reset)
    }
}
