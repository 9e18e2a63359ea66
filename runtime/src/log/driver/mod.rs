//! Runs one client's scheduler: feeds it events and executes its actions. The scheduler makes the decisions.

mod actions;
mod completions;
mod inputs;
mod inspection;
mod partitions;
mod rows;
mod shutdown;
mod truncation;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior};

use self::rows::ProgressRows;
use self::shutdown::Shutdown;
use super::batches::LastFailures;
use super::completion::Completion;
use super::handlers::Handlers;
use super::ownership::OwnedPartitions;
use super::reporter::GroupReporter;
use super::running::RunningBatch;
use super::start::StartResolver;
use crate::context::{WorkerContext, sleep_until};
use crate::error::WorkerError;
use handstamp_core::message::Message;
use handstamp_flow::{
    Action, BatchId, Event, LogScheduler, Millis, StallDetector, TopicPartition, TruncationGate,
};
use handstamp_inbox::api::Store;
use handstamp_kafka::{Broker, Command, Fetched, Input, Kafka, Topics};
use handstamp_ops::tasks::pauses::Paused;

/// How long to wait for the first assignment before logging an explanation. A healthy group takes up to three seconds.
const JOIN_NOTICE_DELAY: Duration = Duration::from_secs(6);
/// How long the client may take to leave the group.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The arguments of `Driver::new` that belong to its group.
pub(super) struct Parts<DB: Store> {
    pub(super) group: Arc<str>,
    pub(super) topics: Topics,
    pub(super) handlers: Handlers<DB>,
    pub(super) broker: Broker,
    pub(super) kafka: Kafka,
    pub(super) inputs: mpsc::Receiver<Input>,
    pub(super) scheduler: LogScheduler<Arc<Message>>,
    pub(super) drain_limit: Duration,
    pub(super) parked: Arc<Notify>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Membership {
    /// The group may belong to another database. The partitions in `owned` only report why.
    Outside,
    Joining,
    /// The group has admitted the client at least once.
    Joined,
}

/// The driver of one consumer group.
pub(super) struct Driver<DB: Store> {
    group: Arc<str>,
    handlers: Arc<Handlers<DB>>,
    context: Arc<WorkerContext<DB>>,
    own_slot: Arc<Semaphore>,
    broker: Broker,
    inputs: mpsc::Receiver<Input>,
    resolver: Arc<StartResolver<DB>>,
    completions: mpsc::UnboundedReceiver<Completion>,
    completion_sender: mpsc::UnboundedSender<Completion>,
    drain_limit: Duration,
    inspect_interval: Duration,

    scheduler: LogScheduler<Arc<Message>>,
    actions: Vec<Action<Arc<Message>>>,
    clock_origin: Instant,
    running: BTreeMap<BatchId, RunningBatch>,
    failures: LastFailures,

    membership: Membership,
    /// Whether the last check of the group found members that may have been killed.
    awaits_vacancy: bool,
    owned: OwnedPartitions,
    rows: ProgressRows,
    /// Drained partitions that are yet to be handed back to the group.
    drained: Vec<TopicPartition>,
    stalls: StallDetector,
    gate: TruncationGate<Fetched>,
    /// How many rounds of the gate's checks are running.
    check_rounds: usize,
    /// Held while a task probes the topics.
    probing: Arc<Semaphore>,

    reporter: GroupReporter,
    shutdown: Shutdown,
}

impl<DB: Store> Driver<DB> {
    pub(super) fn new(context: &Arc<WorkerContext<DB>>, parts: Parts<DB>) -> Self {
        let Parts { group, topics, handlers, broker, kafka, inputs, scheduler, drain_limit, parked } = parts;
        let (completion_sender, completions) = mpsc::unbounded_channel();
        let reporter = GroupReporter::new(context, &group, &topics, handlers.names(), &kafka, parked);
        let handlers = Arc::new(handlers);
        let resolver = Arc::new(StartResolver {
            topics,
            handlers: Arc::clone(&handlers),
            pool: context.pool.clone(),
            broker: broker.clone(),
            kafka,
            counted: Mutex::default(),
            group: Arc::clone(&group),
        });
        Self {
            group,
            handlers,
            context: Arc::clone(context),
            own_slot: Arc::new(Semaphore::new(1)),
            broker,
            inputs,
            resolver,
            completions,
            completion_sender,
            drain_limit,
            inspect_interval: context.intervals.inspect,
            scheduler,
            actions: Vec::new(),
            clock_origin: Instant::now(),
            running: BTreeMap::new(),
            failures: LastFailures::default(),
            membership: Membership::Outside,
            awaits_vacancy: false,
            owned: OwnedPartitions::default(),
            rows: ProgressRows::default(),
            drained: Vec::new(),
            stalls: StallDetector::new(Millis::from(context.intervals.idle)),
            gate: TruncationGate::default(),
            check_rounds: 0,
            probing: Arc::new(Semaphore::new(1)),
            reporter,
            shutdown: Shutdown::default(),
        }
    }

    /// Runs until shutdown or a fatal error.
    pub(super) async fn run(mut self, mut stop: watch::Receiver<bool>) -> Result<(), WorkerError> {
        let mut inspection = tokio::time::interval(self.inspect_interval);
        inspection.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.seek_admission();
        let mut explain = self.clock_origin + JOIN_NOTICE_DELAY;
        let mut completions = Vec::new();
        let (mut paused, mut slowed) = (self.context.pauses.subscribe(), self.context.slowdowns.subscribe());
        while !self.shutdown.is_finished() {
            let wake = self.scheduler.next_wakeup().map(|at| self.clock_origin + Duration::from_millis(at.0));
            tokio::select! {
                // Check rare events first, so that a backlog cannot delay a shutdown or a deadline.
                biased;
                _ = stop.wait_for(|stop| *stop), if !self.shutdown.has_begun() => {
                    self.begin_shutdown();
                    self.step(Event::Drain);
                }
                () = sleep_until(self.shutdown.deadline()) => {
                    self.shutdown.clear_deadline();
                    let tps = self.scheduler.snapshot().partitions.iter().map(|partition| partition.tp).collect();
                    self.step(Event::DrainDeadline { tps });
                }
                () = sleep_until(self.owned.deadline()) => {
                    let tps = self.owned.overdue(Instant::now());
                    self.step(Event::DrainDeadline { tps });
                }
                Ok(()) = paused.changed() => {
                    let paused = paused.borrow_and_update().clone();
                    self.pause_handlers(&paused);
                }
                Ok(()) = slowed.changed() => {
                    for (topic, name) in (0..).zip(self.handlers.names()) {
                        let is_slowed = slowed.borrow().contains(name);
                        self.step(Event::Slowed { topic, is_slowed });
                    }
                }
                _ = inspection.tick() => self.inspect(),
                () = tokio::time::sleep_until(explain), if self.membership != Membership::Joined => {
                    if self.owned.all_halted().is_empty() {
                        self.count_members();
                    }
                    explain = Instant::now() + self.resolver.kafka.session_timeout().max(JOIN_NOTICE_DELAY);
                }
                _ = self.completions.recv_many(&mut completions, 256) => {
                    for completion in completions.drain(..) {
                        self.complete(completion);
                    }
                }
                input = self.inputs.recv() => match input {
                    Some(input) => self.handle_input(input),
                    None => self.poll_thread_ended(),
                },
                () = sleep_until(wake) => self.step(Event::Tick),
            }
            self.perform();
            if !self.drained.is_empty() {
                self.release().await;
            }
        }
        self.context.resources.connections.release();
        self.close().await;
        self.shutdown.into_result()
    }

    /// Handles an unexpected exit of the poll thread. Running batches finish on their own, and Kafka redelivers their
    /// records.
    fn poll_thread_ended(&mut self) {
        self.shutdown.finish();
        self.shutdown.fail(WorkerError::Internal("the poll thread exited unexpectedly".to_owned()));
    }

    fn pause_handlers(&mut self, paused: &Paused) {
        for (topic, name) in (0..).zip(self.handlers.names()) {
            self.step(Event::Paused { topic, is_paused: paused.contains_key(name) });
        }
    }

    fn begin_shutdown(&mut self) {
        self.reporter.stopping(self.shutdown.error());
        self.shutdown.begin(self.drain_limit);
    }

    async fn close(&mut self) {
        self.broker.command(Command::Close);
        let closed = async {
            while let Some(input) = self.inputs.recv().await {
                match input {
                    Input::Closed => break,
                    Input::Revoking { released, .. } => released.notify(),
                    _ => {}
                }
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            self.reporter.close_timed_out();
        }
    }

    fn step(&mut self, event: Event<Arc<Message>>) {
        self.scheduler.step(self.now(), event, &mut self.actions);
    }

    fn now(&self) -> Millis {
        Millis::from(self.clock_origin.elapsed())
    }
}
