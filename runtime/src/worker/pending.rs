//! Runs a worker's follow-up work in a test.

use super::WorkerBuilder;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::without_rate_limits;
use handstamp_inbox::failure::Failure;
use handstamp_testing::{OnJobFailure, Subscriber, run_until_idle};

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
/// Returns the first other failure, whose message waits for the next call and uses no attempt. [`run_with_retries`]
/// continues instead. Returns `Configuration` if work remains after 200 rounds or 10,000 messages.
pub async fn run_pending<DB: Store, S>(worker: &WorkerBuilder<DB, S>) -> Result<usize, Failure> {
    run(worker, OnJobFailure::Return).await
}

/// Like [`run_pending`], but retries each failing job until it applies or has failed for good. Returns the number of
/// deliveries, including the retries.
///
/// A job gets its `attempts` and the retries of its `retry_for`, and then stays in [`parked`](crate::testing::parked). The
/// other jobs run between its attempts, except those that its job key orders behind it.
///
/// It skips each retry's delay, and a `check`'s wait for the lease. That brings no timer or postponed job forward, and ages
/// no external call. A `timeout` takes its real time. There is no circuit breaker or park limit.
///
/// # Errors
/// Fails if the database or the handler of an outbox event fails, or if a handler ends its transaction. It has the limits of
/// [`run_pending`], but does not count the rounds that cause a retry.
pub async fn run_with_retries<DB: Store, S>(worker: &WorkerBuilder<DB, S>) -> Result<usize, Failure> {
    run(worker, OnJobFailure::Retry).await
}

async fn run<DB: Store, S>(
    worker: &WorkerBuilder<DB, S>,
    on_failure: OnJobFailure,
) -> Result<usize, Failure> {
    let config = &worker.config;
    let mut subscribers = Vec::new();
    for (consumer, _) in config.distinct_consumers() {
        #[cfg(feature = "kafka")]
        let (_, topics) = config.log.named_topics(consumer.name());
        #[cfg(not(feature = "kafka"))]
        let topics = Vec::new();
        subscribers.push(Subscriber { consumer, topics });
    }
    without_rate_limits(Box::pin(run_until_idle(&config.pool, &subscribers, on_failure))).await
}
