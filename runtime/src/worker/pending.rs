//! Runs a worker's follow-up work in a test.

use super::WorkerBuilder;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::without_rate_limits;
use handstamp_inbox::failure::Failure;
use handstamp_testing::{Subscriber, run_until_idle};

/// Runs a worker's follow-up work until none is left, without a broker. Returns the number of messages delivered.
///
/// It creates the inbox tables and registers the handlers and their schedules, so also call it before a test submits its first job. Then it
/// repeats these steps, one message at a time:
///
/// 1. It fires the timers and schedules that are due.
/// 2. It runs the handlers' jobs. A rejected job becomes a dead letter, and a postponed one a timer.
/// 3. It passes each outbox event to the handlers that name its Kafka topic, as [`apply`](crate::apply()) does, and
///    removes it. Patterns and queues receive nothing. Other events stay for [`published`](crate::testing::published).
///
/// It ignores `rate_limit`. No worker may run on the database meanwhile.
/// [`docs::testing`](crate::docs::testing) has an example.
///
/// # Errors
/// Returns the first other failure, whose message waits for the next call. Returns `Configuration` if work remains after
/// 200 rounds or 10,000 messages.
pub async fn run_pending<DB: Store, S>(worker: &WorkerBuilder<DB, S>) -> Result<usize, Failure> {
    let config = &worker.config;
    let mut subscribers = Vec::new();
    for (consumer, _) in config.distinct_consumers() {
        #[cfg(feature = "kafka")]
        let (_, topics) = config.log.named_topics(consumer.name());
        #[cfg(not(feature = "kafka"))]
        let topics = Vec::new();
        subscribers.push(Subscriber { consumer, topics });
    }
    without_rate_limits(Box::pin(run_until_idle(&config.pool, &subscribers))).await
}
