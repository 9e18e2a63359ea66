//! Feeds events to a [`QueueScheduler`] and executes its actions. The scheduler makes the decisions.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};

use super::batch::{self, BatchAnswer};
use super::feed::{BatchEnd, Binding, Feed, Item};
use crate::context::{SHUTDOWN_TIMEOUT, StopSignal, sleep_until};
use crate::error::WorkerError;
use handstamp_core::source::Settle;
use handstamp_flow::BatchId;
use handstamp_flow::queue::{
    Arrival, ParkReason, QueueAction, QueueBatch, QueueEvent, QueueScheduler, QueueStop, Settlement, Ticket,
};
use handstamp_inbox::apply::{NextMessage, Task};
use handstamp_inbox::compact::spawn_boxed;
use handstamp_inbox::failure::Reason;

/// How long after the first messages the rest of what the broker has sent may take to arrive.
const ARRIVAL_TIME: Duration = Duration::from_millis(500);

/// The result of a spawned task.
enum Completion<R> {
    Event(QueueEvent),
    Received(Vec<Item<R>>),
    Batch(QueueBatch, BatchAnswer),
    Settled(Settle, Vec<(Ticket, Arc<Item<R>>)>, Vec<Settlement>),
}

struct QueueDriver<F: Feed> {
    feed: Arc<F>,
    scheduler: QueueScheduler,
    clock_origin: Instant,
    tasks: JoinSet<Completion<F::Receipt>>,
    /// Writes that the scheduler does not wait for, but a shutdown does.
    writes: JoinSet<()>,
    /// The latest change of the prefetch.
    prefetch: Option<JoinHandle<()>>,
    items: HashMap<Ticket, Arc<Item<F::Receipt>>>,
    /// The messages that a redelivery would duplicate. Excludes those that are being acknowledged.
    identities: HashMap<String, Ticket>,
    /// The latest failure of each message, kept for its dead letter.
    causes: HashMap<Ticket, (Reason, String)>,
    running: BTreeMap<BatchId, RunningBatch<F::Receipt>>,
    next_ticket: u64,
    cancel_receive: StopSignal,
    cancel_batches: StopSignal,
    error: Option<WorkerError>,
}

struct RunningBatch<R> {
    started: Instant,
    messages: usize,
    first: Arc<Item<R>>,
    /// The message that its commit may claim, until another batch starts it.
    next: Option<(Ticket, Arc<NextMessage>)>,
}

/// Runs an open feed until shutdown or a fatal error.
pub(crate) async fn run<F: Feed>(
    feed: Arc<F>,
    mut stopping: watch::Receiver<bool>,
) -> Result<(), WorkerError> {
    let mut inspect = tokio::time::interval(feed.binding().context.intervals.inspect);
    inspect.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut paused, consumer) = (feed.binding().context.pauses.subscribe(), feed.binding().consumer.name());
    let mut slowed = feed.binding().context.slowdowns.subscribe();
    let (mut driver, mut is_stopping) = (QueueDriver::new(feed), false);
    let (mut is_starting, mut arrived_by) = (true, None);
    // Holds back the worker's handlers.
    let mut rescue: Option<watch::Receiver<()>> = None;
    let mut now = Instant::now();
    while !driver.scheduler.is_finished() {
        let wakeup = driver.scheduler.next_wakeup().map(|at| driver.clock_origin + Duration::from(at));
        let event = tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop), if !is_stopping => {
                is_stopping = true;
                QueueEvent::Drain
            }
            Ok(()) = paused.changed() => QueueEvent::Paused(paused.borrow_and_update().contains_key(consumer)),
            Ok(()) = slowed.changed() => QueueEvent::Slowed(slowed.borrow_and_update().contains(consumer)),
            _ = inspect.tick() => {
                driver.inspect();
                QueueEvent::Tick
            }
            Some(completion) = driver.tasks.join_next() => driver.complete(WorkerError::joined(completion.map(Ok))?),
            () = sleep_until(wakeup) => QueueEvent::Tick,
            () = sleep_until(arrived_by.filter(|at| *at > now)) => QueueEvent::Tick,
        };
        now = Instant::now();
        if matches!(&event, QueueEvent::Received(arrivals) if !arrivals.is_empty()) {
            arrived_by.get_or_insert(now + ARRIVAL_TIME);
        }
        let actions = driver.scheduler.step(driver.clock_origin.elapsed().into(), event);
        let rescues = &driver.feed.binding().context.rescues;
        rescue = driver.scheduler.is_rescuing().then(|| rescue.take().unwrap_or_else(|| rescues.subscribe()));
        for action in actions {
            driver.act(action);
        }
        let is_safe = arrived_by.is_some_and(|at| at <= now) && rescue.is_none();
        if is_starting && (is_safe || driver.scheduler.is_finished()) {
            let feed = Arc::clone(&driver.feed);
            is_starting = false;
            driver.spawn_write(async move { feed.first_messages_are_safe().await });
        }
    }
    drop(rescue);
    driver.inspect();
    driver.feed.binding().context.resources.connections.release();
    let _abandoned = tokio::time::timeout(SHUTDOWN_TIMEOUT, driver.writes.join_all()).await;
    driver.error.map_or(Ok(()), Err)
}

impl<F: Feed> QueueDriver<F> {
    fn new(feed: Arc<F>) -> Self {
        Self {
            scheduler: QueueScheduler::new(feed.binding().config, feed.limits()),
            clock_origin: Instant::now(),
            tasks: JoinSet::new(),
            writes: JoinSet::new(),
            prefetch: None,
            items: HashMap::new(),
            identities: HashMap::new(),
            causes: HashMap::new(),
            running: BTreeMap::new(),
            next_ticket: 0,
            cancel_receive: StopSignal::default(),
            cancel_batches: StopSignal::default(),
            error: None,
            feed,
        }
    }

    fn complete(&mut self, completion: Completion<F::Receipt>) -> QueueEvent {
        match completion {
            Completion::Received(items) => {
                self.scheduler.set_delivery_limit(self.feed.limits().deliveries);
                QueueEvent::Received(items.into_iter().map(|item| self.hold(item)).collect())
            }
            Completion::Batch(batch, result) => {
                self.running.remove(&batch.id);
                match result {
                    BatchAnswer::Suspected(crashes) => QueueEvent::Suspected { batch: batch.id, crashes },
                    BatchAnswer::Ended(BatchEnd { outcome, report, cause }) => {
                        self.causes.extend(cause.map(|cause| (batch.tickets[0], cause)));
                        QueueEvent::Finished { batch: batch.id, outcome, report }
                    }
                }
            }
            Completion::Settled(how, requested, results) => {
                let results = results.into_iter().chain(std::iter::repeat(Settlement::Failed));
                let results = requested.into_iter().zip(results).map(|((ticket, item), result)| {
                    // The result says nothing about a receipt that has replaced this one.
                    let is_current =
                        self.items.get(&ticket).is_some_and(|current| Arc::ptr_eq(current, &item));
                    if how == Settle::Ack && result != Settlement::Failed {
                        self.forget(ticket);
                    }
                    (ticket, if is_current { result } else { Settlement::Failed })
                });
                if how == Settle::Ack {
                    QueueEvent::Acked(results.collect())
                } else {
                    QueueEvent::Extended(results.collect())
                }
            }
            Completion::Event(event) => event,
        }
    }

    /// Keeps a received message, and returns its ticket. A redelivery replaces the earlier delivery.
    fn hold(&mut self, item: Item<F::Receipt>) -> (Ticket, Arrival) {
        self.next_ticket += 1;
        let new = Ticket(self.next_ticket);
        let ticket =
            item.identity.clone().map_or(new, |identity| *self.identities.entry(identity).or_insert(new));
        let arrival = item.arrival;
        self.items.insert(ticket, Arc::new(item));
        (ticket, arrival)
    }

    fn forget_identity(&mut self, ticket: Ticket) {
        let identity = self.items.get(&ticket).and_then(|item| item.identity.as_ref());
        if let Some(identity) = identity.filter(|identity| self.identities.get(*identity) == Some(&ticket)) {
            self.identities.remove(identity);
        }
    }

    fn forget(&mut self, ticket: Ticket) {
        self.forget_identity(ticket);
        self.items.remove(&ticket);
        self.causes.remove(&ticket);
    }

    fn items(&self, tickets: &[Ticket]) -> Vec<Arc<Item<F::Receipt>>> {
        tickets.iter().map(|ticket| Arc::clone(&self.items[ticket])).collect()
    }

    fn cause(&self, ticket: Ticket) -> (Reason, String) {
        self.causes
            .get(&ticket)
            .cloned()
            .unwrap_or_else(|| (Reason::Failed, "the cause is unknown".to_owned()))
    }

    // Boxed, so that tokio's task code is compiled once for each set.
    fn spawn_task(&mut self, task: impl Future<Output = Completion<F::Receipt>> + Send + 'static) {
        self.tasks.spawn(task.boxed());
    }

    fn spawn_write(&mut self, write: impl Future<Output = ()> + Send + 'static) {
        self.writes.spawn(write.boxed());
    }

    fn spawn(&mut self, task: impl Future<Output = QueueEvent> + Send + 'static) {
        self.spawn_task(async { Completion::Event(task.await) });
    }

    fn settle(&mut self, tickets: Vec<Ticket>, how: Settle) {
        let (feed, items) = (Arc::clone(&self.feed), self.items(&tickets));
        self.spawn_task(async move {
            let results = feed.settle(&items, how).await;
            Completion::Settled(how, tickets.into_iter().zip(items).collect(), results)
        });
    }

    fn act(&mut self, action: QueueAction) {
        let feed = Arc::clone(&self.feed);
        match action {
            QueueAction::Open => {
                self.spawn(async move { QueueEvent::Opened(feed.open().await.then(|| feed.limits())) });
            }
            QueueAction::Probe => self.spawn(async move { QueueEvent::Probed(feed.probe().await) }),
            QueueAction::Receive(room) => {
                let cancel = self.cancel_receive.subscribe();
                self.spawn_task(async move {
                    feed.receive(room, cancel)
                        .await
                        .map_or(Completion::Event(QueueEvent::ReceiveFailed), Completion::Received)
                });
            }
            QueueAction::Prefetch(messages) => {
                let previous = self.prefetch.take();
                self.prefetch = Some(spawn_boxed(async move {
                    // The latest change must be made last.
                    OptionFuture::from(previous).await;
                    feed.set_prefetch(messages).await;
                }));
            }
            QueueAction::Pause => self.spawn_write(async move { feed.pause().await }),
            QueueAction::CancelReceive => std::mem::take(&mut self.cancel_receive).send(),
            QueueAction::Start(batch) => self.start(batch),
            QueueAction::CancelBatches => self.cancel_batches.send(),
            QueueAction::Ack(tickets) => {
                for ticket in &tickets {
                    self.forget_identity(*ticket);
                }
                self.settle(tickets, Settle::Ack);
            }
            QueueAction::Extend(tickets, hold) => {
                self.settle(tickets, Settle::Extend(hold.into()));
            }
            QueueAction::Defer { ticket, failures, delay } => {
                let (item, (_, error)) = (Arc::clone(&self.items[&ticket]), self.cause(ticket));
                self.spawn_write(async move { feed.defer(&item, failures, &error, delay.into()).await });
                self.forget(ticket);
            }
            QueueAction::GiveBack(tickets) => {
                let items = self.items(&tickets);
                self.spawn_write(async move { drop(feed.settle(&items, Settle::Release).await) });
                for ticket in tickets {
                    self.forget(ticket);
                }
            }
            QueueAction::Circuit { is_open } => feed.set_circuit(is_open),
            QueueAction::Forget(ticket) => self.forget(ticket),
            QueueAction::Close(tickets) => {
                let items = self.items(&tickets);
                (self.items, self.identities, self.causes) = Default::default();
                self.spawn(async move {
                    if !items.is_empty() {
                        feed.settle(&items, Settle::Release).await;
                    }
                    feed.close().await;
                    QueueEvent::Closed
                });
            }
            QueueAction::RetryParked => {
                self.spawn_write(feed.binding().runner.retry_parked());
            }
            QueueAction::Slowed(is_slowed) => {
                feed.binding().context.slowdowns.set(feed.binding().consumer.name(), is_slowed);
            }
            QueueAction::BatchMode(mode) => feed.binding().reporter.set_batch_mode(mode),
            QueueAction::Stop(ticket, reason) => self.stop(ticket, reason),
        }
    }

    fn start(&mut self, batch: QueueBatch) {
        let (items, first, attempts) = (self.items(&batch.tickets), batch.tickets[0], batch.attempt);
        let task = match (&items[0].malformed, batch.park) {
            (Some(error), _) => Task::ParkMalformed(error.clone()),
            (None, None) => match batch.store {
                Some(delay) => Task::Store { attempts, delay: delay.into(), is_readable: true },
                None => Task::Apply,
            },
            (None, Some(ParkReason::Crashed)) => Task::park_crashed(attempts),
            (None, Some(ParkReason::Failed)) => {
                let (reason, error) = self.cause(first);
                Task::Park { reason, error, attempts }
            }
        };
        let (feed, cancel) = (Arc::clone(&self.feed), self.cancel_batches.subscribe());
        for running in self.running.values_mut() {
            running.next.take_if(|(next, _)| *next == first);
        }
        let announced =
            batch.next.and_then(|next| Some((next, Arc::new(feed.announce(self.items.get(&next)?)?))));
        let next = announced.as_ref().map_or_default(|(_, next)| Arc::downgrade(next));
        self.running.insert(
            batch.id,
            RunningBatch {
                started: Instant::now(),
                messages: items.len(),
                first: Arc::clone(&items[0]),
                next: announced,
            },
        );
        // The batch owns a connection, so it must outlive a dropped driver. That cancels only its handler.
        let running = async move {
            let result = batch::run(&*feed, &batch, &items, next, task, cancel).await;
            Completion::Batch(batch, result)
        };
        let running = tokio::spawn(running.boxed());
        self.spawn_task(async {
            running.await.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error.to_string())))
        });
    }

    fn stop(&mut self, ticket: Ticket, reason: QueueStop) {
        let Binding { context, consumer, name, .. } = self.feed.binding();
        let (handler, consumer, (_, error)) =
            (consumer.spec().path.to_owned(), consumer.name().to_owned(), self.cause(ticket));
        let error = self.error.get_or_insert(match reason {
            QueueStop::TransactionEnded => WorkerError::TransactionEnded { consumer, handler, error },
            QueueStop::GivenUp => WorkerError::MessageFailed { consumer, queue: name.to_string(), error },
            QueueStop::Misconfigured => WorkerError::Configuration(error),
        });
        context.health.update(|health| health.stopping(Some(error.to_string())));
    }

    fn inspect(&mut self) {
        let Binding { context, consumer, name, reporter, runner, .. } = self.feed.binding();
        let snapshot = self.scheduler.snapshot();
        let stuck = snapshot.stuck.map(|ticket| self.cause(ticket).1);
        if let Some((ticket, error)) = snapshot.stuck.zip(stuck.as_ref()) {
            let item = &self.items[&ticket];
            let key = consumer.logged_key(&item.message);
            reporter.stuck(&self.feed.describe(item), key.as_deref(), error);
        }
        for RunningBatch { started, messages, first, .. } in self.running.values() {
            reporter.check_running(consumer, name, &first.message, *messages, started.elapsed());
        }
        let overdue = snapshot.retrying.filter(|(since, _)| {
            Duration::from(*since) + context.intervals.retrying <= self.clock_origin.elapsed()
        });
        let mut overdue =
            overdue.map(|(_, ticket)| (self.feed.describe(&self.items[&ticket]), self.cause(ticket).1));
        // Every consumer has one driver for its waiting messages, whatever its sources.
        if Arc::ptr_eq(reporter, &runner.waiting.reporter) {
            overdue = runner.waiting.delayed_writes.overdue(context.intervals.retrying).or(overdue);
        }
        reporter.set_retrying(overdue);
        reporter.set_circuit(snapshot.is_circuit_open);
        self.feed.report_state(snapshot, stuck);
        context.resources.connections.release_idle();
        while self.writes.try_join_next().is_some() {}
    }
}
