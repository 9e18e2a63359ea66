//! Connects the queue driver to a [`Source`](handstamp_core::source::Source).

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;
use tracing::{Instrument as _, error, info, warn};

use super::erased::{AnyReceipt, AnySource};
use super::feed::{Binding, Feed, Item, Items, JobEnd, lock};
use super::terms;
use crate::context::{WorkerContext, stopped};
use crate::error::WorkerError;
use crate::notice::Notice;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_core::failpoint::{self, Point};
use handstamp_core::source::{Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp_flow::queue::{Arrival, HoldLimits, QueueJob, QueueSnapshot, Settlement};
use handstamp_flow::{BatchMode, Cause, Disposition, OrderKey};
use handstamp_inbox::apply::{Consumer, Job, JobDone, Origin, Task};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_inbox::store::{Store, pending, queues};
use handstamp_ops::batching::BatchModeReporter;
use handstamp_ops::health::QueueHealth;
use handstamp_ops::job_log::JobInfo;
use handstamp_ops::metrics::{JobMetrics, QueueMetrics};
use handstamp_ops::spans;
use handstamp_ops::tasks::MaintenanceTask;

/// How long one receive waits for messages.
const LONG_POLL: Duration = Duration::from_secs(10);
/// The timeout for connecting, receiving and asking how far a queue is processed.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// The timeout for acknowledging and extending.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most deliveries that must be settled within one timeout.
const MAX_SETTLED: usize = 500;
/// The timeout for releasing, and for closing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);

pub(crate) struct BrokerFeed<DB: Store> {
    binding: Binding<DB>,
    source: AnySource,
    demand: Demand,
    terms: Mutex<Terms>,
    is_open: watch::Sender<bool>,
    /// Crash counts that an outage left too high, with their right values.
    unrestored: Mutex<Vec<(Vec<i64>, u32)>>,
    /// Set once no stored message can be overtaken.
    stored_are_done: OnceCell<()>,
    hasher: RandomState,
    jobs: JobMetrics,
    metrics: QueueMetrics,
    batch_mode: Mutex<BatchModeReporter>,
}

impl<DB: Store> BrokerFeed<DB> {
    /// Opens a source, and checks the handler's options against it.
    pub(crate) async fn connect(
        context: &Arc<WorkerContext<DB>>,
        consumer: Arc<Consumer<DB>>,
        id: ConsumerId,
        source: AnySource,
    ) -> Result<Arc<Self>, WorkerError> {
        let demand = terms::demand(consumer.spec(), &consumer.options(), context.max_running);
        let mut binding = Binding::new(context, consumer, id, &source.name());
        binding.config.max_messages = demand.max_messages;
        let (consumer, name) = (binding.consumer.name(), Arc::clone(&binding.name));
        let this = Self {
            binding,
            source,
            demand,
            terms: Mutex::default(),
            is_open: watch::Sender::default(),
            unrestored: Mutex::default(),
            stored_are_done: OnceCell::new(),
            hasher: RandomState::new(),
            jobs: JobMetrics::new(consumer, &name),
            metrics: QueueMetrics::new(consumer, &name),
            batch_mode: Mutex::new(BatchModeReporter::new(consumer, &name)),
        };
        this.try_open().await.map_err(|error| {
            let text = format!("consumer `{consumer}` cannot read {name}: {}", Escaped(&error));
            if let SourceError::Misconfigured(_) = error {
                WorkerError::Configuration(text)
            } else {
                WorkerError::Source(text)
            }
        })?;
        Ok(Arc::new(this))
    }

    /// Records the queue in the database, unless it clashes with one that the worker opened `earlier`.
    pub(crate) async fn register(&self, earlier: &[Arc<Self>]) -> Result<(), WorkerError> {
        let (consumer, name) = (self.binding.consumer.name(), &self.binding.name);
        for other in earlier.iter().filter(|other| other.binding.name == *name) {
            let first = other.binding.consumer.name();
            if first == consumer {
                return Err(WorkerError::Configuration(format!(
                    "consumer `{consumer}` reads {name} twice; retention tracks queues by name, so their names must differ"
                )));
            }
            if lock(&other.terms).group == lock(&self.terms).group {
                return Err(WorkerError::Configuration(format!(
                    "consumers `{first}` and `{consumer}` both read {name}, so each would get only some of its \
                     messages; give each its own queue, subscription or group"
                )));
            }
        }
        if self.keys_by_stream_id()
            && let Some(other) = earlier
                .iter()
                .find(|other| other.binding.consumer.name() == consumer && other.keys_by_stream_id())
        {
            return Err(WorkerError::Configuration(format!(
                "consumer `{consumer}` reads {} and {name}, which can give different messages the same id, so \
                 `key = message_id` would skip some as duplicates; use the producer's id, or one consumer per stream",
                other.binding.name
            )));
        }
        self.record(None).await.map_err(WorkerError::startup)
    }

    /// Returns whether the key is an id that is unique only within this source. A broker with consumer groups keeps a
    /// log, and identifies each message by its position there.
    fn keys_by_stream_id(&self) -> bool {
        self.binding.consumer.spec().key.has_message_id() && lock(&self.terms).group.is_some()
    }

    pub(crate) fn catch_up_task(self: &Arc<Self>) -> impl MaintenanceTask + use<DB> {
        CatchUp(Arc::clone(self))
    }

    async fn try_open(&self) -> Result<(), SourceError> {
        let terms = limited(self.source.open(&self.demand)).await?;
        if let Err(reason) = terms::check(self.binding.consumer.spec(), &terms) {
            self.close().await;
            // A warning may say that the source had to assume the setting.
            return Err(SourceError::Misconfigured([vec![reason], terms.warnings].concat().join("; ")));
        }
        let known = std::mem::replace(&mut *lock(&self.terms), terms.clone()).warnings;
        for warning in terms.warnings.iter().filter(|warning| !known.contains(warning)) {
            warn!(
                consumer = self.binding.consumer.name(),
                source = &*self.binding.name,
                "{}",
                Escaped(warning)
            );
        }
        self.update_health(|queue| queue.warnings = terms.warnings);
        self.is_open.send_replace(true);
        Ok(())
    }

    /// Writes the queue's row, and reports whether the database works.
    async fn record(&self, done_until: Option<SystemTime>) -> Result<(), Failure> {
        let (Binding { context, id, name, connections, .. }, terms) =
            (&self.binding, lock(&self.terms).clone());
        let lag = || Some(done_until?.elapsed().unwrap_or_default());
        queues::report(&context.pool, *id, name, &terms, lag)
            .await
            .inspect_err(|failure| context.health.database_failed(failure))?;
        // While messages are held, their jobs show whether an outage is over.
        let mut is_idle = false;
        self.update_health(|queue| is_idle = queue.held == 0);
        if is_idle {
            context.health.database_works();
        }
        let unrestored = std::mem::take(&mut *lock(&self.unrestored));
        for (index, (messages, crashes)) in unrestored.iter().enumerate() {
            let restored = queues::set_crashes(connections, *id, messages, *crashes).await;
            restored.inspect_err(|_| lock(&self.unrestored).extend_from_slice(&unrestored[index..]))?;
        }
        Ok(())
    }

    /// Waits for the messages that the consumer stored before `mode = stored` was removed.
    async fn wait_for_stored(&self) {
        let Binding { context, consumer, id, name, .. } = &self.binding;
        while self.demand.ordered && consumer.options().workers.is_none() {
            let reason = match pending::has_stored(&context.pool, *id, name).await {
                Ok(false) => break,
                Ok(true) => {
                    "its stored messages run first; replay or drop any dead letter that blocks them".into()
                }
                Err(failure) => failure.to_string(),
            };
            self.disconnected(&SourceError::Misconfigured(reason));
            tokio::time::sleep(context.intervals.replay_poll).await;
        }
    }

    fn update_health(&self, update: impl FnOnce(&mut QueueHealth)) {
        let Binding { context, consumer, name, .. } = &self.binding;
        context.health.update(|health| update(health.queue(consumer.name(), name)));
    }

    fn failed(&self, action: &str, error: &SourceError) {
        let (consumer, source) = (self.binding.consumer.name(), &*self.binding.name);
        self.metrics.failures.increment(1);
        if let Some(repeats) = lock(&self.binding.log).should_log(consumer, action) {
            warn!(consumer, source, repeats, "failed to {action}: {}", Escaped(error));
        }
    }

    fn disconnected(&self, error: &SourceError) {
        self.failed("receive; retrying", error);
        self.update_health(|queue| queue.error = Some(error.to_string()));
    }

    fn item(&self, delivery: Delivery<AnyReceipt>) -> Item<AnyReceipt> {
        let Delivery { message, receipt, order, redelivered, identity, malformed, .. } = delivery;
        let unit = self.binding.consumer.spec().options.order.unit(order.as_deref(), message.key());
        let arrival = Arrival {
            unit: unit.map(|unit| OrderKey(self.hasher.hash_one(unit))),
            bytes: message.size(),
            redelivered,
            malformed: malformed.is_some(),
            failures: 0,
        };
        Item { message, receipt, arrival, identity, malformed, crashes: OnceLock::new() }
    }
}

async fn limited<T>(request: impl Future<Output = Result<T, SourceError>>) -> Result<T, SourceError> {
    timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(|_| Err(timed_out()))
}

fn timed_out() -> SourceError {
    SourceError::unavailable("the broker did not respond in time")
}

/// Corrects the cause of duplicates. Without offsets, only the broker knows which ones it delivered before.
fn mark_redeliveries(done: &mut JobDone, items: &[Arc<Item<AnyReceipt>>]) {
    let items =
        items.iter().zip(&done.dispositions).filter(|(_, outcome)| **outcome == Disposition::Duplicate);
    for (duplicate, (item, _)) in done.duplicates.iter_mut().zip(items) {
        duplicate.cause = if item.arrival.redelivered { Cause::Redelivery } else { Cause::Republish };
    }
}

fn crash_ids(items: &[Arc<Item<AnyReceipt>>]) -> Vec<i64> {
    items.iter().map(|item| queues::crash_id(&item.message)).collect()
}

#[async_trait]
impl<DB: Store> Feed for BrokerFeed<DB> {
    type Database = DB;
    type Receipt = AnyReceipt;

    fn binding(&self) -> &Binding<DB> {
        &self.binding
    }

    fn limits(&self) -> HoldLimits {
        let Terms { hold, max_hold, delivery_limit, .. } = *lock(&self.terms);
        HoldLimits {
            hold: hold.map(Into::into),
            max_hold: max_hold.map(Into::into),
            deliveries: delivery_limit,
        }
    }

    async fn open(&self) -> bool {
        self.try_open().await.inspect_err(|error| self.disconnected(error)).is_ok()
    }

    async fn receive(&self, room: usize, cancel: watch::Receiver<bool>) -> Option<Vec<Item<AnyReceipt>>> {
        let (consumer, source) = (self.binding.consumer.name(), &*self.binding.name);
        let receive = async {
            self.stored_are_done.get_or_init(|| self.wait_for_stored()).await;
            limited(self.source.receive(room, LONG_POLL)).await
        };
        let received = tokio::select! {
            biased;
            received = receive => received,
            () = stopped(cancel) => return Some(Vec::new()),
        };
        if let Err(loss @ SourceError::Lost { messages, .. }) = &received {
            error!(consumer, source, "{}", Escaped(loss));
            self.metrics.lost.increment(*messages);
            self.update_health(|queue| queue.lost += messages);
            return Some(Vec::new());
        }
        let deliveries = received.inspect_err(|error| self.disconnected(error)).ok()?;
        self.update_health(|queue| {
            if queue.error.take().is_some() {
                info!(consumer, source, "receiving again");
            }
        });
        Some(deliveries.into_iter().map(|delivery| self.item(delivery)).collect())
    }

    async fn settle(&self, items: &Items<Self>, how: Settle) -> Vec<Settlement> {
        let (action, limit) = match how {
            Settle::Ack => {
                failpoint::reached(Point::BeforeOffsetCommit);
                ("acknowledge messages, which may be redelivered as duplicates", SETTLE_TIMEOUT)
            }
            Settle::Extend(_) => ("extend the deadline of messages", SETTLE_TIMEOUT),
            Settle::Release => ("release messages, which return when their deadline passes", CLOSE_TIMEOUT),
        };
        let receipts: Vec<_> = items.iter().map(|item| &item.receipt).collect();
        let mut results = Vec::new();
        for receipts in receipts.chunks(MAX_SETTLED) {
            match timeout(limit, self.source.settle(receipts, how)).await {
                Ok(settled) if settled.len() == receipts.len() => results.extend(settled),
                // The driver counts the remaining ones as failed too.
                _ => {
                    results.push(Settled::Failed(timed_out()));
                    break;
                }
            }
        }
        if let Some(Settled::Failed(error)) =
            results.iter().find(|result| matches!(result, Settled::Failed(_)))
        {
            self.failed(action, error);
        }
        let settlement = |result| match result {
            Settled::Done => Settlement::Done,
            Settled::Expired => Settlement::Expired,
            Settled::Failed(_) => Settlement::Failed,
        };
        results.into_iter().map(settlement).collect()
    }

    async fn close(&self) {
        self.is_open.send_replace(false);
        let _unanswered = timeout(CLOSE_TIMEOUT, self.source.close()).await;
    }

    async fn probe(&self) -> bool {
        let Binding { consumer, name, log, .. } = &self.binding;
        self.record(None)
            .await
            .inspect_err(|failure| lock(log).attempt_failed(consumer.name(), name, 0, failure))
            .is_ok()
    }

    async fn load_crashes(&self, items: &Items<Self>) -> Result<(), Failure> {
        let counts = queues::crashes(&self.binding.connections, self.binding.id, &crash_ids(items)).await?;
        for (item, crashes) in items.iter().zip(counts) {
            item.crashes.get_or_init(|| crashes);
        }
        Ok(())
    }

    async fn set_crashes(&self, items: &Items<Self>, crashes: u32) -> Result<(), Failure> {
        queues::set_crashes(&self.binding.connections, self.binding.id, &crash_ids(items), crashes).await
    }

    async fn restore_crashes(&self, items: &Items<Self>, crashes: u32) -> Result<(), Failure> {
        self.set_crashes(items, crashes)
            .await
            .inspect_err(|_| lock(&self.unrestored).push((crash_ids(items), crashes)))
    }

    async fn run(
        &self,
        items: &Items<Self>,
        job: &QueueJob,
        task: Task,
        cancel: watch::Receiver<bool>,
    ) -> JobEnd {
        let Binding { context, consumer: handler, name, connections, log, .. } = &self.binding;
        let (consumer, attempt, started) = (handler.name(), job.attempt, Instant::now());
        let messages: Vec<_> = items.iter().map(|item| &item.message).collect();
        let job = Job {
            attempt,
            origin: Origin::Queue(Arc::clone(name)),
            task,
            coordination: Some(job.coordination),
        };
        let span = spans::queue(consumer, name, &messages, attempt);
        let mut ended =
            handler.run(connections, &messages, &job, Box::pin(stopped(cancel))).instrument(span).await;

        let id = |index: usize| messages[index].id().map(str::to_owned);
        let position = &|index: usize| self.describe(&items[index]);
        let info = JobInfo {
            consumer,
            metrics: &self.jobs,
            messages: messages.len(),
            attempt,
            took: started.elapsed(),
            position,
        };
        match &mut ended {
            Ok(done) => {
                mark_redeliveries(done, items);
                lock(log).done(info, done);
                for (index, &disposition) in done.dispositions.iter().enumerate() {
                    context.observers.notify(&Notice::QueueDone {
                        consumer,
                        source: Arc::clone(name),
                        id: id(index),
                        disposition,
                    });
                }
            }
            Err(failed) if lock(log).failed(info, failed) => {
                let (source, kind, error) =
                    (Arc::clone(name), failed.failure.kind(), failed.failure.to_string());
                context.observers.notify(&Notice::QueueFailed {
                    consumer,
                    source,
                    id: id(failed.at),
                    kind,
                    error,
                    attempt,
                });
            }
            Err(failed) => failed
                .sharing
                .left_state
                .into_iter()
                .for_each(|state| lock(&self.batch_mode).left_state(state)),
        }
        JobEnd::of(&ended, messages.len())
    }

    fn describe(&self, item: &Item<AnyReceipt>) -> String {
        let name = &self.binding.name;
        item.message.id().map_or_else(|| name.to_string(), |id| format!("{name}@{}", Escaped(id)))
    }

    fn report_mode(&self, mode: BatchMode) {
        lock(&self.batch_mode).set(mode);
    }

    fn report_state(&self, snapshot: QueueSnapshot, stuck: Option<String>) {
        self.metrics.holds(snapshot.messages);
        self.update_health(|queue| (queue.held, queue.stuck) = (snapshot.messages, stuck));
    }
}

/// Records how far a queue is processed, which the retention cutoff and the CLI use.
struct CatchUp<DB: Store>(Arc<BrokerFeed<DB>>);

impl<DB: Store> MaintenanceTask for CatchUp<DB> {
    const ACTIVITY: &'static str = "recording how far a queue is processed";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let feed = &self.0;
        feed.is_open.subscribe().wait_for(|is_open| *is_open).await?;
        let done_until = limited(feed.source.done_until()).await;
        let done_until =
            done_until.inspect_err(|error| feed.failed("fetch the queue's catch-up time", error));
        feed.record(done_until.unwrap_or_default()).await?;
        Ok(feed.binding.context.intervals.catch_up)
    }
}
