//! Finds the messages that a worker returned, and that the stream removed before their redelivery.
//!
//! The server moves a consumer's floor past a removed message as if it were acknowledged, so only that worker can tell.

use async_nats::Subject;
use handstamp_core::source::SourceError;

use crate::api::ConsumerInfo;
use crate::consumer::Consumer;
use crate::delivery::stream_sequence;

/// What a session returned when it closed.
pub(crate) struct Returned {
    sequences: Vec<u64>,
    /// The consumer and the stream's first sequence, just before.
    consumer: ConsumerInfo,
    first_sequence: u64,
}

impl Returned {
    /// Call this before another worker can receive the messages.
    pub async fn new(consumer: &Consumer, subjects: &[Subject]) -> Result<Self, SourceError> {
        let returned = Self {
            sequences: subjects.iter().filter_map(|subject| stream_sequence(subject)).collect(),
            first_sequence: consumer.stream_info().await?.state.first_seq,
            consumer: consumer.info().await?,
        };
        // The process may be about to exit.
        if let messages @ 1.. = returned.count_before(returned.first_sequence) {
            tracing::error!(
                stream = consumer.spec.stream,
                messages,
                "the stream has removed messages that the worker could not process in time; raise its limits"
            );
        }
        Ok(returned)
    }

    /// Counts the lost messages, given the consumer of the next session. A worker that has received any message since
    /// then got these first, and answers for them.
    pub fn lost(&self, consumer: &Consumer) -> u64 {
        let (before, now) = (&self.consumer, &consumer.opened);
        let is_untouched = before.created == now.created
            && before.delivered.consumer_seq == now.delivered.consumer_seq
            && before.delivered.last_active == now.delivered.last_active;
        self.count_before(if is_untouched { consumer.stream.state.first_seq } else { self.first_sequence })
    }

    fn count_before(&self, first: u64) -> u64 {
        self.sequences.iter().map(|sequence| u64::from(*sequence < first)).sum()
    }
}
