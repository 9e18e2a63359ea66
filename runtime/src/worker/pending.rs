//! Runs a worker's follow-up work in a test.

use std::fmt;
use std::pin::Pin;

use sqlx::Pool;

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
/// 3. It delivers each outbox event to the handlers that name its Kafka topic, and removes it. A dead letter holds
///    its message key, as in a worker. Patterns and queues receive nothing. Other events stay for [`published`](crate::testing::published).
///
/// It ignores `rate_limit`. No worker may run on the database meanwhile.
/// [`docs::getting_started`](crate::docs::getting_started#test-it) has an example.
///
/// # Errors
/// Returns the first other failure, whose message waits for the next call and uses no attempt. [`run_with_retries`]
/// continues instead. Returns `Configuration` if work remains after 200 rounds or 10,000 messages, and `Rejected` if it
/// leaves a new dead letter that [`PendingRun::expect_parked`] has not announced.
pub fn run_pending<DB: Store, S>(worker: &WorkerBuilder<DB, S>) -> PendingRun<DB> {
    PendingRun::new(worker, OnJobFailure::Return)
}

/// Like [`run_pending`], but retries each failing job until it applies or has failed for good. Returns the number of
/// deliveries, including the retries.
///
/// A job gets its `attempts` and the retries of its `retry_for`, and then stays in [`parked`](crate::testing::parked). The
/// other jobs run between its attempts, except those that its job key orders behind it. An event gets its `attempts`,
/// and is then parked.
///
/// It skips each retry's delay, and a `check`'s wait for the lease. That brings no timer or postponed job forward, and ages
/// no external call. A `timeout` takes its real time. There is no circuit breaker or park limit.
///
/// # Errors
/// Fails if the database does, or if a handler ends its transaction. It has the limits of [`run_pending`] and its check
/// for dead letters, but does not count the rounds that cause a retry.
pub fn run_with_retries<DB: Store, S>(worker: &WorkerBuilder<DB, S>) -> PendingRun<DB> {
    PendingRun::new(worker, OnJobFailure::Retry)
}

/// A call of [`run_pending`] or [`run_with_retries`], which starts when it is awaited.
#[must_use = "it runs nothing until it is awaited"]
pub struct PendingRun<DB: Store> {
    pool: Pool<DB>,
    subscribers: Vec<Subscriber<DB>>,
    on_failure: OnJobFailure,
    expected_parked: usize,
}

impl<DB: Store> PendingRun<DB> {
    fn new<S>(worker: &WorkerBuilder<DB, S>, on_failure: OnJobFailure) -> Self {
        let config = &worker.config;
        let mut subscribers = Vec::new();
        for (consumer, _) in config.distinct_consumers() {
            #[cfg(feature = "kafka")]
            let (_, topics) = config.log.named_topics(consumer.name());
            #[cfg(not(feature = "kafka"))]
            let topics = Vec::new();
            subscribers.push(Subscriber { consumer, topics });
        }
        Self { pool: config.pool.clone(), subscribers, on_failure, expected_parked: 0 }
    }

    /// Requires the run to leave exactly this many new dead letters, instead of none. That includes the events that wait
    /// behind one, whose reason is `blocked`. [`parked`](crate::testing::parked) returns them.
    pub fn expect_parked(self, dead_letters: usize) -> Self {
        Self { expected_parked: dead_letters, ..self }
    }
}

impl<DB: Store> IntoFuture for PendingRun<DB> {
    type Output = Result<usize, Failure>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { pool, subscribers, on_failure, expected_parked } = self;
        Box::pin(async move {
            without_rate_limits(Box::pin(run_until_idle(&pool, &subscribers, on_failure, expected_parked)))
                .await
        })
    }
}

impl<DB: Store> fmt::Debug for PendingRun<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingRun").field("expected_parked", &self.expected_parked).finish_non_exhaustive()
    }
}
