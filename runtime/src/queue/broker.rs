//! Connects the queue driver to a [`Source`](handstamp_core::source::Source).

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::{Notify, OnceCell, Semaphore, watch};
use tokio::time::timeout;
use tracing::{error, info, warn};

use super::erased::{AnyReceipt, AnySource};
use super::feed::{BatchEnd, Binding, Feed, Item, Items};
use super::recovery::Recovery;
use super::start_gate::StartGate;
use super::terms;
use crate::batch::report::{self, MessageOrigin};
use crate::batch::{BatchRequest, CrashStore, Slot};
use crate::context::{WorkerContext, lock, stopped};
use crate::error::WorkerError;
use crate::startup::retry_locked;
use handstamp_core::escape::Escaped;
use handstamp_core::failpoint::{self, Point};
use handstamp_core::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp_flow::queue::{
    Arrival, HoldLimits, QueueBatch, QueueSnapshot, ServerRun, Settlement, first_prefetch,
};
use handstamp_flow::{Cause, Disposition, OrderKey};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Batch, BatchDone, Consumer, NextMessage, Origin, QueueOrigin, Task};
use handstamp_inbox::consumers::queues::{self, QueueReport, Reported};
use handstamp_inbox::consumers::{pending, readers};
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::retention;
use handstamp_inbox::transaction::{Connections, server_run};
use handstamp_inbox::waiting::transitions;
use handstamp_ops::health::QueueHealth;
use handstamp_ops::metrics::QueueMetrics;
use handstamp_ops::report::{BatchInfo, BatchSource};
use handstamp_ops::spans;

/// How long one receive waits for messages.
const LONG_POLL: Duration = Duration::from_secs(10);
/// The same for the first one, for which handlers may be waiting.
const FIRST_POLL: Duration = Duration::from_secs(1);
/// The timeout for connecting, receiving and asking how far a queue is processed.
const REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// The timeout for acknowledging and extending.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most deliveries that must be settled within one timeout.
const MAX_SETTLED: usize = 500;
/// The timeout for pausing, releasing and closing.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a start waits for a broker to forget the readers that have crashed.
const OCCUPIED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long opening or closing the source waits for its bookmark.
const BOOKMARK_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct BrokerFeed<DB: Store> {
    pub(super) binding: Binding<DB>,
    pub(super) source: AnySource,
    demand: Demand,
    terms: Mutex<Terms>,
    /// A delivery limit that only a delivery has shown.
    revealed_limit: Mutex<Option<u32>>,
    /// What the source was last told to prefetch.
    prefetch: AtomicUsize,
    pub(super) is_open: watch::Sender<bool>,
    /// Whether a message has arrived since the last probe of the backlog.
    pub(super) has_received: AtomicBool,
    /// Whether its last batch rescued messages that were never tried.
    is_rescuing: AtomicBool,
    /// Fails the pending receive, so that the scheduler reconnects.
    pub(super) reconnect: Notify,
    /// Held from fetching a bookmark until it is stored, so that an older one never replaces a newer one.
    pub(super) reporting: tokio::sync::Mutex<()>,
    recovery: Mutex<Recovery>,
    /// Crash counts that an outage left too high, with their right values.
    unrestored: Mutex<Vec<(Vec<i64>, u32)>>,
    /// Set once the first receive may begin.
    may_receive: OnceCell<()>,
    start_gate: StartGate,
    retries_held_at: Mutex<Option<Instant>>,
    own_slot: Semaphore,
    hasher: RandomState,
    pub(super) metrics: QueueMetrics,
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
        let mut binding = Binding::new(context, consumer, id, BatchSource::Queue(source.name().into()));
        binding.config.max_messages = demand.max_messages;
        let (consumer, name) = (binding.consumer.name(), Arc::clone(&binding.name));
        let this = Self {
            binding,
            source,
            demand,
            terms: Mutex::default(),
            revealed_limit: Mutex::default(),
            prefetch: AtomicUsize::default(),
            is_open: watch::Sender::default(),
            has_received: AtomicBool::default(),
            is_rescuing: AtomicBool::default(),
            reconnect: Notify::new(),
            reporting: tokio::sync::Mutex::default(),
            recovery: Mutex::default(),
            unrestored: Mutex::default(),
            may_receive: OnceCell::new(),
            start_gate: StartGate::default(),
            retries_held_at: Mutex::default(),
            own_slot: Semaphore::new(1),
            hasher: RandomState::new(),
            metrics: QueueMetrics::new(consumer, &name),
        };
        let began = Instant::now();
        // Other workers move the bookmark while this one waits for the broker.
        while let Err(error) = this.try_open(this.resumed_demand().await.map_err(WorkerError::startup)?).await
        {
            if matches!(error, SourceError::Occupied(_)) && began.elapsed() < OCCUPIED_TIMEOUT {
                tokio::time::sleep(FIRST_POLL).await;
                continue;
            }
            let text = format!("consumer `{consumer}` cannot read {name}: {}", Escaped(&error));
            let kind = if let SourceError::Misconfigured(_) = error {
                WorkerError::Configuration
            } else {
                WorkerError::Source
            };
            context.wait_to_retry(kind(text)).await?;
        }
        Ok(Arc::new(this))
    }

    /// Holds back the worker's handlers until messages near their delivery limit are stored. Call it before any driver runs.
    pub(crate) fn hold_handlers(&self) {
        if self.has_limit() {
            self.start_gate.hold_handlers(&self.binding);
        }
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
        // A broker with consumer groups keeps a log, and identifies each message by its position there.
        let terms = lock(&self.terms).clone();
        let keys_by_position = self.binding.consumer.spec().key.has_message_id() && terms.group.is_some();
        // The first bookmark keeps `start_at = latest` in force if the broker loses the group.
        let backlog = with_request_timeout(self.source.backlog()).await.ok();
        let run = self.opened_on();
        let report = QueueReport { backlog: backlog.as_ref(), ..self.report(&terms, run.as_ref()) };
        for other in retry_locked(|| readers::register(&self.binding.context.pool, report, keys_by_position))
            .await
            .map_err(WorkerError::startup)?
        {
            warn!(
                consumer,
                source = &**name,
                "consumer `{other}` reads a queue with this name; if it is the same queue, each gets only some of its messages"
            );
        }
        Ok(())
    }

    /// Returns the demand with what the database knows about the consumer's earlier reading, and the run of its server.
    async fn resumed_demand(&self) -> Result<(Demand, ServerRun), Failure> {
        let (Binding { context, id, name, config, .. }, mut demand) = (&self.binding, self.demand.clone());
        demand.prefetch = first_prefetch(config);
        demand.group_prefix.clone_from(&context.group_prefix);
        // It comes first, so that a failover during the other reads leaves it out of date.
        let run = server_run::read(&context.pool, self.binding.consumer.options().upsert).await?;
        let sweeps = retention::record(&context.pool, *id).await?;
        demand.pruned_before =
            terms::pruned_before(sweeps.as_ref(), self.binding.consumer.options().retention);
        let mut found = readers::find(&context.pool, *id, name).await?;
        let latest = found.as_ref().and_then(|queue| lock(&self.recovery).follow_restart(queue, &run));
        if let Some(latest) = latest {
            self.record(None, Some(&latest), false).await?;
            found = readers::find(&context.pool, *id, name).await?;
        }
        if let Some(queue) = found {
            if queue.bookmark.is_some() {
                let is_unreported = queues::is_unreported(&context.pool, &queue).await?;
                lock(&self.recovery).demand(&mut demand, &queue, &run, is_unreported);
            }
            (demand.starts_at_latest, demand.group, demand.bookmark) = (false, queue.group, queue.bookmark);
            // A quorum queue reorders if a worker takes only some of the returned messages, and returns those again.
            if let Some(prefetch) = queue.prefetch.filter(|_| demand.ordered) {
                demand.prefetch = prefetch.min(demand.max_messages);
            }
        }
        Ok((demand, run))
    }

    async fn try_open(&self, (demand, run): (Demand, ServerRun)) -> Result<(), SourceError> {
        let mut terms = with_request_timeout(self.source.open(&demand)).await?;
        terms.warnings.extend(terms::warning(&terms));
        if let Err(reason) = terms::check(self.binding.consumer.spec(), &terms) {
            self.close().await;
            // A warning may say that the source had to assume the setting.
            return Err(SourceError::Misconfigured([vec![reason], terms.warnings].concat().join("; ")));
        }
        terms.delivery_limit = terms.delivery_limit.or(*lock(&self.revealed_limit));
        self.prefetch.store(demand.prefetch, Ordering::Relaxed);
        let known = std::mem::replace(&mut *lock(&self.terms), terms.clone()).warnings;
        for warning in terms.warnings.iter().filter(|warning| !known.contains(warning)) {
            warn!(
                consumer = self.binding.consumer.name(),
                source = &*self.binding.name,
                "{}",
                Escaped(warning)
            );
        }
        lock(&self.recovery).opened(&demand, terms.group.is_some().then_some(run));
        self.update_health(|queue| queue.warnings = terms.warnings);
        self.is_open.send_replace(true);
        Ok(())
    }

    pub(super) fn opened_on(&self) -> Option<ServerRun> {
        lock(&self.recovery).opened_on.clone()
    }

    fn report<'a>(&'a self, terms: &'a Terms, server_run: Option<&'a ServerRun>) -> QueueReport<'a> {
        let Binding { id, name, .. } = &self.binding;
        let previous = lock(&self.recovery).reported_at;
        QueueReport {
            consumer: *id,
            source: name,
            terms,
            done_until: None,
            backlog: None,
            is_active: false,
            previous,
            server_run,
        }
    }

    /// Writes the queue's row, and reports whether the database works. Returns for how long no worker has had a message
    /// in flight.
    pub(super) async fn record(
        &self,
        done_until: Option<SystemTime>,
        backlog: Option<&Backlog>,
        is_active: bool,
    ) -> Result<Duration, Failure> {
        let (Binding { context, id, .. }, terms) = (&self.binding, lock(&self.terms).clone());
        let run = self.opened_on();
        // Another worker's report can hide the loss from the database's check.
        let backlog = backlog.filter(|_| !lock(&self.recovery).is_stale);
        let report = QueueReport { done_until, backlog, is_active, ..self.report(&terms, run.as_ref()) };
        let reported = queues::report(&context.shared, report)
            .await
            .inspect_err(|failure| context.health.database_failed(failure))?;
        lock(&self.recovery).reported(reported);
        let idle = if let Reported::Written { idle, .. } = reported {
            idle
        } else {
            self.reconnect.notify_waiters();
            Duration::ZERO
        };
        // While messages are in flight, their batches show whether an outage is over.
        let mut is_idle = false;
        self.update_health(|queue| is_idle = queue.held == 0);
        if is_idle {
            context.health.database_works();
        }
        let connections = &Connections::of(&context.pool);
        let unrestored = std::mem::take(&mut *lock(&self.unrestored));
        for (index, (messages, crashes)) in unrestored.iter().enumerate() {
            let restored = queues::set_crashes(connections, *id, messages, *crashes).await;
            restored.inspect_err(|_| lock(&self.unrestored).extend_from_slice(&unrestored[index..]))?;
        }
        Ok(idle)
    }

    /// Stores the group's bookmark now, unless that takes long.
    async fn store_bookmark(&self) {
        let store = async {
            let _reporting = self.reporting.lock().await;
            self.record(None, Some(&self.source.backlog().await.ok()?), false).await.ok()
        };
        let _stale = timeout(BOOKMARK_TIMEOUT, store).await;
    }

    /// Waits for the messages that the consumer stored before `mode = stored` was removed.
    async fn wait_for_stored(&self) {
        let Binding { context, consumer, id, name, .. } = &self.binding;
        while self.keeps_order() && consumer.options().workers.is_none() {
            let reason = match pending::has_stored(&context.pool, *id, name).await {
                Ok(false) => break,
                Ok(true) => {
                    "its stored messages run first; replay or drop any dead letter that blocks them".into()
                }
                Err(failure) => failure.to_string(),
            };
            self.start_gate.release_handlers();
            self.disconnected(&SourceError::Misconfigured(reason));
            tokio::time::sleep(context.intervals.replay_poll).await;
        }
    }

    /// Makes retries hold their keys, now and then. A worker that parks them without may read the same queue.
    async fn hold_retries(&self) {
        let Binding { context, id, reporter, .. } = &self.binding;
        let is_recent =
            lock(&self.retries_held_at).is_some_and(|at| at.elapsed() < context.intervals.inspect);
        if is_recent || !self.keeps_order() {
            return;
        }
        match transitions::hold_retries(&context.pool, *id).await {
            Ok(()) => *lock(&self.retries_held_at) = Some(Instant::now()),
            Err(failure) => reporter.statement_failed(&failure),
        }
    }

    fn has_limit(&self) -> bool {
        self.limits().deliveries.is_some()
    }

    fn keeps_order(&self) -> bool {
        self.demand.ordered && lock(&self.terms).unordered.is_none()
    }

    /// Waits while the worker rescues messages faster than it runs them, so that the backlog stays at the broker.
    async fn wait_for_rescued(&self) {
        let Binding { context, runner, .. } = &self.binding;
        // The hold of a prefetched message runs whether or not it is received.
        let may_wait = self.is_rescuing.load(Ordering::Relaxed) && self.limits().prefetch.is_none();
        // The backlog may be of other messages, such as enqueued ones.
        let deadline = Instant::now() + LONG_POLL;
        while may_wait && Instant::now() < deadline && runner.waiting.has_backlog.load(Ordering::Relaxed) {
            tokio::time::sleep(context.intervals.stored_poll).await;
        }
    }

    /// Describes these messages' queue. It has the broker's ordering units only if the handler relies on them.
    fn origin<'a>(&self, items: impl IntoIterator<Item = &'a Item<AnyReceipt>>) -> Origin {
        Origin::Queue(QueueOrigin {
            name: Arc::clone(&self.binding.name),
            units: items.into_iter().filter(|_| self.demand.ordered).map(|item| item.order.clone()).collect(),
            keeps_order: self.keeps_order(),
            server_started_ms: self.opened_on().and_then(|run| run.started_ms),
        })
    }

    /// Adopts a delivery limit that the terms lack. Refusing it now would return the messages, and spend their deliveries.
    fn reveal_limit(&self, deliveries: &[Delivery<AnyReceipt>]) {
        let Some(limit) = deliveries.iter().find_map(|delivery| delivery.delivery_limit) else { return };
        let mut terms = lock(&self.terms);
        if terms.delivery_limit.is_none() {
            (terms.delivery_limit, *lock(&self.revealed_limit)) = (Some(limit), Some(limit));
            if let Err(reason) = terms::check(self.binding.consumer.spec(), &terms) {
                error!(consumer = self.binding.consumer.name(), source = &*self.binding.name, "{reason}");
                terms.warnings.push(reason);
            }
        }
    }

    pub(super) fn update_health(&self, update: impl FnOnce(&mut QueueHealth)) {
        let Binding { context, consumer, name, .. } = &self.binding;
        context.health.update(|health| update(health.queue(consumer.name(), name)));
    }

    pub(super) fn failed(&self, action: &str, error: &SourceError) {
        let (consumer, source) = (self.binding.consumer.name(), &*self.binding.name);
        self.metrics.failures.increment(1);
        if let Some(repeats) = self.binding.reporter.should_log(action) {
            warn!(consumer, source, repeats, "failed to {action}: {}", Escaped(error));
        }
    }

    fn disconnected(&self, error: &SourceError) {
        self.failed("receive; retrying", error);
        self.update_health(|queue| queue.error = Some(error.to_string()));
    }

    fn item(&self, delivery: Delivery<AnyReceipt>) -> Item<AnyReceipt> {
        let Delivery { message, receipt, order, redelivered, deliveries, identity, malformed, .. } = delivery;
        let unit = self.binding.consumer.spec().options.order.unit(order.as_deref(), message.ordering_key());
        let arrival = Arrival {
            key: message.ordering_key().map(|key| OrderKey(self.hasher.hash_one(key))),
            unit: unit.map(|unit| OrderKey(self.hasher.hash_one(unit))),
            bytes: message.expanded_size(),
            redelivered,
            deliveries,
            malformed: malformed.is_some(),
            ..Arrival::default()
        };
        Item { message, receipt, arrival, order, identity, malformed, crashes: OnceLock::new() }
    }
}

pub(super) async fn with_request_timeout<T>(
    request: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, SourceError> {
    timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(|_| Err(timed_out()))
}

pub(super) fn timed_out() -> SourceError {
    SourceError::unavailable("the broker did not respond in time")
}

/// Corrects the cause of duplicates. Without offsets, only the broker knows which ones it delivered before.
fn mark_redeliveries(done: &mut BatchDone, items: &[Arc<Item<AnyReceipt>>]) {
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
        let Terms { hold, max_hold, delivery_limit, prefetches, closes_for_free, .. } = *lock(&self.terms);
        HoldLimits {
            hold: hold.map(Into::into),
            max_hold: max_hold.map(Into::into),
            deliveries: delivery_limit,
            prefetch: prefetches.then(|| self.prefetch.load(Ordering::Relaxed)),
            closes_for_free,
        }
    }

    async fn open(&self) -> bool {
        let Ok(resumed) = self.resumed_demand().await else { return false };
        let rereads = resumed.0.rereads;
        let is_open = self.try_open(resumed).await.inspect_err(|error| self.disconnected(error)).is_ok();
        if is_open && rereads {
            // This tells starting workers that the group has gone back.
            self.store_bookmark().await;
        }
        is_open
    }

    async fn set_prefetch(&self, messages: usize) {
        let Binding { context, id, name, .. } = &self.binding;
        // The next worker must know how many ordered messages this one can return, so the number is stored first.
        while self.keeps_order()
            && let Err(error) = queues::set_prefetch(&context.pool, (*id, name), messages).await
        {
            tracing::debug!(%error, "failed to record the prefetch");
            if !*self.is_open.borrow() {
                return;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        self.prefetch.store(messages, Ordering::Relaxed);
        self.source.set_prefetch(messages).await;
    }

    async fn receive(&self, room: usize, cancel: watch::Receiver<bool>) -> Option<Vec<Item<AnyReceipt>>> {
        let (consumer, source) = (self.binding.consumer.name(), &*self.binding.name);
        if lock(&self.recovery).is_stale {
            return None;
        }
        let receive = async {
            let wait = if self.may_receive.initialized() { LONG_POLL } else { FIRST_POLL };
            let prepare = async || {
                self.wait_for_stored().await;
                self.start_gate
                    .before_first_poll(&self.binding, self.has_limit())
                    .await
                    .map_err(SourceError::unavailable)
            };
            self.may_receive.get_or_try_init(prepare).await?;
            self.wait_for_rescued().await;
            let deliveries = with_request_timeout(self.source.receive(room, wait)).await?;
            if !deliveries.is_empty() {
                self.hold_retries().await;
            }
            Ok::<_, SourceError>(self.skip_parked(self.skip_processed(deliveries).await).await)
        };
        let received = tokio::select! {
            biased;
            received = receive => received,
            () = stopped(cancel) => return Some(Vec::new()),
            () = self.reconnect.notified() => return None,
        };
        if let Err(loss @ SourceError::Lost { messages, .. }) = &received {
            error!(consumer, source, "{}", Escaped(loss));
            self.metrics.lost.increment(*messages);
            self.update_health(|queue| queue.lost += messages);
            return Some(Vec::new());
        }
        let deliveries = received.inspect_err(|error| self.disconnected(error)).ok()?;
        self.reveal_limit(&deliveries);
        self.start_gate.after_poll(&self.binding, deliveries.is_empty(), self.has_limit()).await;
        self.has_received.fetch_or(!deliveries.is_empty(), Ordering::Relaxed);
        self.update_health(|queue| {
            queue.stalled.take_if(|_| !deliveries.is_empty());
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
            if how == Settle::Ack {
                self.binding.reporter.acknowledgement_failed(error);
            }
        }
        if how == Settle::Ack && results.iter().any(|result| matches!(result, Settled::Done)) {
            self.binding.reporter.acknowledged();
        }
        let settlement = |result| match result {
            Settled::Done => Settlement::Done,
            Settled::Expired => Settlement::Expired,
            Settled::Failed(_) => Settlement::Failed,
        };
        results.into_iter().map(settlement).collect()
    }

    async fn pause(&self) {
        let _repeated_soon = timeout(CLOSE_TIMEOUT, self.source.pause()).await;
    }

    async fn close(&self) {
        let was_open = self.is_open.send_replace(false);
        if was_open && lock(&self.terms).group.is_some() {
            // The next reader would read again what follows the bookmark.
            if *self.binding.context.stopping.borrow() {
                self.store_bookmark().await;
            } else if self.binding.consumer.options().upsert {
                let backlog = timeout(BOOKMARK_TIMEOUT, self.source.backlog()).await;
                lock(&self.recovery).closed_at = backlog.ok().and_then(Result::ok);
            }
        }
        self.start_gate.release_handlers();
        let _abandoned = timeout(CLOSE_TIMEOUT, self.source.close()).await;
    }

    async fn first_messages_are_safe(&self) {
        self.start_gate.open(&self.binding).await;
    }

    async fn probe(&self) -> bool {
        self.record(None, None, false)
            .await
            .inspect_err(|failure| self.binding.reporter.statement_failed(failure))
            .is_ok()
    }

    async fn load_crashes(&self, items: &Items<Self>) -> Result<(), Failure> {
        // The batch has no slot yet, so it must not add a connection to the cache.
        let connections = Connections::of(&self.binding.context.pool);
        let counts = queues::crashes(&connections, self.binding.id, &crash_ids(items)).await?;
        for (item, crashes) in items.iter().zip(counts) {
            item.crashes.get_or_init(|| crashes);
        }
        Ok(())
    }

    async fn set_crashes(&self, items: &Items<Self>, crashes: u32) -> Result<(), Failure> {
        queues::set_crashes(
            &self.binding.context.resources.connections,
            self.binding.id,
            &crash_ids(items),
            crashes,
        )
        .await
    }

    async fn restore_crashes(
        &self,
        items: &Items<Self>,
        crashes: u32,
        _is_done: bool,
    ) -> Result<(), Failure> {
        self.set_crashes(items, crashes)
            .await
            .inspect_err(|_| lock(&self.unrestored).push((crash_ids(items), crashes)))
    }

    fn announce(&self, next: &Item<AnyReceipt>) -> Option<NextMessage> {
        Some(NextMessage { message: next.message.clone(), origin: self.origin([next]) })
    }

    async fn run(
        &self,
        items: &Items<Self>,
        next: Weak<NextMessage>,
        batch: &QueueBatch,
        task: Task,
        crashes: Option<&dyn CrashStore>,
        cancel: &watch::Receiver<bool>,
    ) -> BatchEnd {
        let Binding { context, consumer: handler, name, runner, reporter, .. } = &self.binding;
        let (consumer, attempt, started) = (handler.name(), batch.attempt, Instant::now());
        let messages: Vec<_> = items.iter().map(|item| &item.message).collect();
        self.is_rescuing.store(batch.store.is_some() && attempt == 0, Ordering::Relaxed);
        if batch.store.is_some() {
            let redelivered = items.iter().filter(|item| item.arrival.redelivered).count();
            runner.waiting.suspects.fetch_add(redelivered, Ordering::Relaxed);
        }
        let batch = Batch {
            attempt,
            origin: self.origin(items.iter().map(|item| &**item)),
            task,
            coordination: Some(batch.coordination),
            next,
        };
        let span = spans::queue(consumer, name, &messages, attempt);
        let mut ended = runner
            .run(
                BatchRequest { messages: &messages, batch: &batch, span: &span, crashes, cancel },
                Slot::Live(&self.own_slot),
            )
            .await;
        drop(span);

        let position = &|index: usize| self.describe(&items[index]);
        let info =
            BatchInfo { letters: &[], messages: messages.len(), attempt, took: started.elapsed(), position };
        if let Ok(done) = &mut ended {
            mark_redeliveries(done, items);
        }
        let origin = |index: usize| MessageOrigin::Queue {
            source: Arc::clone(name),
            id: messages[index].id().map(str::to_owned),
        };
        report::report(reporter, &context.observers, info, &ended, origin);
        BatchEnd::of(&ended, messages.len())
    }

    fn describe(&self, item: &Item<AnyReceipt>) -> String {
        let name = &self.binding.name;
        item.message.id().map_or_else(|| name.to_string(), |id| format!("{name}@{}", Escaped(id)))
    }

    fn report_state(&self, snapshot: QueueSnapshot, stuck: Option<String>) {
        self.metrics.set_in_flight(snapshot.messages);
        self.update_health(|queue| (queue.held, queue.stuck) = (snapshot.messages, stuck));
    }
}
