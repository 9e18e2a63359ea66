//! What the queue driver needs from a broker or from the database.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use crate::batch::{BatchRunner, CrashStore};
use crate::context::{WorkerContext, seed, unix_time};
use handstamp_core::message::Message;
use handstamp_core::source::{Settle, async_trait};
use handstamp_flow::queue::{Arrival, HoldLimits, QueueBatch, QueueConfig, QueueSnapshot, Settlement};
use handstamp_flow::{BatchReport, Millis, Outcome};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{BatchDone, BatchFailure, Consumer, NextMessage, Task, summarise};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::{Failure, Reason, report};
use handstamp_ops::report::{BatchReporter, BatchSource};

/// A handler on one feed.
pub(crate) struct Binding<DB: Store> {
    pub(super) context: Arc<WorkerContext<DB>>,
    pub(super) consumer: Arc<Consumer<DB>>,
    pub(super) id: ConsumerId,
    /// The feed's name.
    pub(super) name: Arc<str>,
    pub(super) config: QueueConfig,
    pub(super) runner: BatchRunner<DB>,
    pub(super) reporter: Arc<BatchReporter>,
}

impl<DB: Store> Binding<DB> {
    pub(super) fn new(
        context: &Arc<WorkerContext<DB>>,
        consumer: Arc<Consumer<DB>>,
        id: ConsumerId,
        source: BatchSource,
    ) -> Self {
        let options = consumer.options();
        let config = QueueConfig {
            max_running: context.max_running,
            batch_size: options.broker_batch_size(),
            max_messages: 1_000,
            max_bytes: 32 << 20,
            prefetch: Millis(250),
            refill_at: usize::MAX,
            order: consumer.spec().options.order,
            retry: options.failures.retry(),
            park_limit: options.failures.park_limit,
            circuit_breaker: options.failures.has_breaker(),
            retries_parked: options.failures.retry_for.is_some(),
            is_leased: false,
            chains: consumer.chains(),
            drain: context.intervals.drain.into(),
            seed: seed(),
            unix_time: unix_time(),
        };
        let runner = BatchRunner::new(context, &consumer, id);
        Self {
            context: Arc::clone(context),
            name: source.name(),
            reporter: match source {
                BatchSource::Database => Arc::clone(&runner.waiting.reporter),
                source => context.reporters.reporter(consumer.name(), source),
            },
            runner,
            consumer,
            id,
            config,
        }
    }
}

/// A message that the driver holds.
pub(crate) struct Item<R> {
    pub(super) message: Message,
    pub(super) receipt: R,
    pub(super) arrival: Arrival,
    /// See `Delivery::order`.
    pub(super) order: Option<Bytes>,
    /// See `Delivery::identity`.
    pub(super) identity: Option<String>,
    pub(super) malformed: Option<String>,
    /// Its stored crash count, read before this process changed it.
    pub(super) crashes: OnceLock<u32>,
}

pub(super) type Items<F> = [Arc<Item<<F as Feed>::Receipt>>];

/// How a batch ended.
pub(crate) struct BatchEnd {
    pub(super) outcome: Outcome,
    pub(super) report: BatchReport,
    /// The reason and error to give if the batch's first message is parked or stops the worker.
    pub(super) cause: Option<(Reason, String)>,
}

impl BatchEnd {
    pub(super) fn of(ended: &Result<BatchDone, BatchFailure>, messages: usize) -> Self {
        let (outcome, summary) = summarise(ended, messages);
        let cause = ended.as_ref().err().and_then(|failed| {
            let is_reported = outcome == Outcome::Misconfigured || summary.is_behind_stored;
            let reason = failed.park_reason().or(is_reported.then_some(Reason::Failed));
            Some((reason?, report(&failed.failure)))
        });
        Self { outcome, report: summary, cause }
    }

    pub(super) fn skipped() -> Self {
        Self { outcome: Outcome::Skipped, report: BatchReport::default(), cause: None }
    }

    pub(super) fn failed(failure: Failure) -> Self {
        Self::of(&Err(BatchFailure::elsewhere(failure)), 0)
    }
}

/// Executes the scheduler's actions. Every method reports its own errors.
#[async_trait]
pub(crate) trait Feed: Send + Sync + 'static {
    type Database: Store;
    type Receipt: Send + Sync + 'static;

    fn binding(&self) -> &Binding<Self::Database>;

    fn limits(&self) -> HoldLimits;

    /// Returns whether it reconnected.
    async fn open(&self) -> bool {
        true
    }

    /// Returns `None` on failure, and returns soon after `cancel`.
    async fn receive(&self, room: usize, cancel: watch::Receiver<bool>) -> Option<Vec<Item<Self::Receipt>>>;

    async fn settle(&self, items: &Items<Self>, how: Settle) -> Vec<Settlement>;

    async fn set_prefetch(&self, _messages: usize) {}

    async fn pause(&self) {}

    async fn close(&self) {}

    /// Called once: when the first messages have arrived and none is left to rescue, or else at the end.
    async fn first_messages_are_safe(&self) {}

    /// Returns whether it is worth receiving and running messages, as far as the database is concerned.
    async fn probe(&self) -> bool {
        true
    }

    /// Fills in each item's `crashes`, unless `receive` did.
    async fn load_crashes(&self, _items: &Items<Self>) -> Result<(), Failure> {
        Ok(())
    }

    async fn set_crashes(&self, items: &Items<Self>, crashes: u32) -> Result<(), Failure>;

    /// Lowers the count again, because the process survived. `is_done` says that the messages will not run again.
    async fn restore_crashes(&self, items: &Items<Self>, crashes: u32, is_done: bool) -> Result<(), Failure>;

    /// Describes the message of [`QueueBatch::next`], unless it can no longer run.
    fn announce(&self, next: &Item<Self::Receipt>) -> Option<NextMessage>;

    async fn run(
        &self,
        items: &Items<Self>,
        next: Weak<NextMessage>,
        batch: &QueueBatch,
        task: Task,
        crashes: Option<&dyn CrashStore>,
        cancel: &watch::Receiver<bool>,
    ) -> BatchEnd;

    /// Schedules a retry. Called only if the configuration has `is_leased`.
    async fn defer(&self, _item: &Item<Self::Receipt>, _failures: u32, _error: &str, _delay: Duration) {}

    /// Reports the circuit breaker's state. Called only if the configuration has `is_leased`.
    fn set_circuit(&self, _is_open: bool) {}

    /// Names a message for the operator.
    fn describe(&self, item: &Item<Self::Receipt>) -> String;

    fn report_state(&self, _snapshot: QueueSnapshot, _stuck: Option<String>) {}
}
