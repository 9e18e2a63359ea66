mod access;
mod actions;
mod completions;
mod inputs;
mod partitions;
mod stalls;
mod truncation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::completion::{Completion, ProgressRow};
use super::jobs::LastFailures;
use super::ownership::OwnedPartitions;
use super::reporter::access::AccessTracker;
use super::reporter::log::GroupLog;
use super::start::{Handler, StartResolver};
use crate::context::sleep_until;
use crate::error::WorkerError;
use crate::notice::Observers;
use handstamp_core::message::{Message, Position};
use handstamp_flow::{
    Action, Epoch, Event, JobId, LaneId, LogScheduler, Millis, Offset, Order, StallDetector, TopicPartition,
    TruncationGate,
};
use handstamp_inbox::apply;
use handstamp_inbox::store::{Connections, Store};
use handstamp_kafka::{Broker, Command, Fetched, Input, Kafka, Topics};
use handstamp_ops::Intervals;
use handstamp_ops::batching::BatchModeReporter;
use handstamp_ops::circuit::CircuitReporter;
use handstamp_ops::health::Health;
use handstamp_ops::job_log::JobLog;
use handstamp_ops::metrics::GroupMetrics;
use handstamp_ops::retrying::RetryReporter;
use handstamp_ops::tasks::pauses::{Paused, Pauses};

/// How long a handover waits for the database to record it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the first assignment before logging an explanation.
const JOIN_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// How long the client may take to leave the group.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// The arguments of `Driver::new`.
pub(super) struct Parts<DB: Store> {
    pub(super) group: Arc<str>,
    pub(super) topics: Topics,
    /// Indexed by topic, then by handler.
    pub(super) handlers: Vec<Vec<Handler<DB>>>,
    pub(super) pool: Pool<DB>,
    pub(super) broker: Broker,
    pub(super) kafka: Kafka,
    pub(super) inputs: mpsc::Receiver<Input>,
    pub(super) scheduler: LogScheduler<Arc<Message>>,
    pub(super) drain_limit: Duration,
    pub(super) intervals: Intervals,
    pub(super) session_timeout: Duration,
    pub(super) observers: Observers,
    pub(super) health: Health,
    pub(super) pauses: Pauses,
    pub(super) parked: Arc<tokio::sync::Notify>,
}

/// Runs one client's scheduler: feeds it events and executes its actions. The scheduler makes the decisions.
pub(super) struct Driver<DB: Store> {
    group: Arc<str>,
    topics: Topics,
    handlers: Vec<Vec<Handler<DB>>>,
    /// For each topic, whether any of its handlers has `order = key`.
    by_key: Vec<bool>,
    connections: Connections<DB>,
    broker: Broker,
    inputs: mpsc::Receiver<Input>,
    scheduler: LogScheduler<Arc<Message>>,
    actions: Vec<Action<Arc<Message>>>,
    drain_limit: Duration,
    intervals: Intervals,
    session_timeout: Duration,
    observers: Observers,
    health: Health,
    pauses: Pauses,
    parked: Arc<tokio::sync::Notify>,
    resolver: Arc<StartResolver<DB>>,
    completions: mpsc::UnboundedReceiver<Completion>,
    completion_sender: mpsc::UnboundedSender<Completion>,
    clock_origin: Instant,
    owned: OwnedPartitions,
    stalls: StallDetector,
    gate: TruncationGate<Fetched>,
    /// How many rounds of the gate's checks are running.
    check_rounds: usize,
    access: AccessTracker,
    /// Drained partitions that are yet to be handed back to the group.
    drained: Vec<TopicPartition>,
    circuits: Vec<CircuitReporter>,
    /// Indexed by topic, then by handler.
    batch_modes: Vec<Vec<BatchModeReporter>>,
    /// Indexed by topic, then by handler.
    retries: Vec<Vec<RetryReporter>>,
    epochs: u64,
    /// The progress rows of each partition and epoch, one per lane.
    rows: BTreeMap<(TopicPartition, Epoch), Vec<ProgressRow>>,
    running: BTreeMap<JobId, Running>,
    failures: LastFailures,
    log: GroupLog,
    job_log: JobLog,
    metrics: GroupMetrics,
    has_joined: bool,
    drain_deadline: Option<Instant>,
    stopping: bool,
    finished: bool,
    error: Option<WorkerError>,
}

struct Running {
    /// The lane and sub-lane of its first record. The other lanes have the same topic and handler.
    lane: LaneId,
    sub_lane: u16,
    /// The partition and offset of each record.
    records: Vec<(i32, Offset)>,
    is_shared: bool,
    first: Arc<Message>,
    attempt: u32,
    started: Instant,
    cancel: Option<oneshot::Sender<()>>,
}

impl<DB: Store> Driver<DB> {
    pub(super) fn new(parts: Parts<DB>) -> Self {
        let (completion_sender, completions) = mpsc::unbounded_channel();
        let Parts { group, topics, handlers, pool, broker, inputs, scheduler, drain_limit, .. } = parts;
        let resolver = Arc::new(StartResolver {
            topics: topics.clone(),
            handlers: handlers.clone(),
            pool: pool.clone(),
            broker: broker.clone(),
            kafka: parts.kafka,
            counted: Mutex::default(),
            group: Arc::clone(&group),
        });
        let orders_by_key = |(consumer, _): &Handler<DB>| consumer.options().order == Order::Key;
        let by_key = handlers.iter().map(|of_topic| of_topic.iter().any(orders_by_key)).collect();
        let metrics =
            GroupMetrics::new(&group, topics.all().zip(handlers.iter().map(|handlers| names(handlers))));
        let consumers: BTreeSet<_> = handlers.iter().flat_map(|handlers| names(handlers)).collect();
        let batch_modes =
            topics.all().zip(handlers.iter().map(|handlers| names(handlers))).map(|(topic, names)| {
                names.into_iter().map(|name| BatchModeReporter::new(name, topic)).collect()
            });
        let retries = topics.all().zip(&handlers).map(|(topic, handlers)| {
            names(handlers).into_iter().map(|name| RetryReporter::new(name, topic, &parts.health)).collect()
        });
        Self {
            retries: retries.collect(),
            batch_modes: batch_modes.collect(),
            circuits: consumers.into_iter().map(|name| CircuitReporter::new(name, &parts.health)).collect(),
            by_key,
            metrics,
            job_log: JobLog::new(Some(Arc::clone(&group)), &parts.health),
            log: GroupLog::new(Arc::clone(&group)),
            session_timeout: parts.session_timeout,
            observers: parts.observers,
            health: parts.health,
            pauses: parts.pauses,
            intervals: parts.intervals,
            parked: parts.parked,
            actions: Vec::new(),
            clock_origin: Instant::now(),
            owned: OwnedPartitions::default(),
            stalls: StallDetector::new(Millis::from(parts.intervals.idle)),
            gate: TruncationGate::default(),
            check_rounds: 0,
            access: AccessTracker::default(),
            drained: Vec::new(),
            epochs: 0,
            rows: BTreeMap::new(),
            running: BTreeMap::new(),
            failures: LastFailures::default(),
            has_joined: false,
            drain_deadline: None,
            stopping: false,
            finished: false,
            error: None,
            group,
            topics,
            handlers,
            connections: Connections::keeping(&pool),
            broker,
            inputs,
            scheduler,
            drain_limit,
            resolver,
            completions,
            completion_sender,
        }
    }

    /// Runs until shutdown or a fatal error.
    pub(super) async fn run(mut self, mut stop: watch::Receiver<bool>) -> Result<(), WorkerError> {
        let mut inspection = tokio::time::interval(self.intervals.inspect);
        inspection.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut explain = self.clock_origin + JOIN_NOTICE_DELAY;
        let (mut completions, mut paused) = (Vec::new(), self.pauses.subscribe());
        while !self.finished {
            let wake = self.scheduler.next_wakeup().map(|at| self.clock_origin + Duration::from_millis(at.0));
            tokio::select! {
                // Check rare events first, so that a backlog cannot delay a shutdown or a deadline.
                biased;
                _ = stop.wait_for(|stop| *stop), if !self.stopping => {
                    self.begin_shutdown();
                    self.step(Event::Drain);
                }
                () = sleep_until(self.drain_deadline) => {
                    self.drain_deadline = None;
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
                _ = inspection.tick() => self.inspect(),
                () = tokio::time::sleep_until(explain), if !self.has_joined => {
                    self.log.waiting_for_group(self.session_timeout);
                    explain = Instant::now() + self.session_timeout.max(JOIN_NOTICE_DELAY);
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
        self.close().await;
        self.error.map_or(Ok(()), Err)
    }

    /// Handles an unexpected exit of the poll thread. Running jobs finish on their own, and Kafka redelivers their
    /// records.
    fn poll_thread_ended(&mut self) {
        self.finished = true;
        self.error
            .get_or_insert_with(|| WorkerError::Internal("the poll thread exited unexpectedly".to_owned()));
    }

    fn pause_handlers(&mut self, paused: &Paused) {
        for (topic, handlers) in (0..).zip(self.handlers.clone()) {
            for (handler, name) in (0..).zip(names(&handlers)) {
                self.step(Event::Paused { topic, handler, is_paused: paused.contains_key(name) });
            }
        }
    }

    fn begin_shutdown(&mut self) {
        self.health.update(|health| health.stopping(self.error.as_ref().map(ToString::to_string)));
        self.stopping = true;
        self.drain_deadline = Some(Instant::now() + self.drain_limit);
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
            self.log.not_closed();
        }
    }

    fn step(&mut self, event: Event<Arc<Message>>) {
        self.scheduler.step(self.now(), event, &mut self.actions);
    }

    fn now(&self) -> Millis {
        Millis::from(self.clock_origin.elapsed())
    }

    fn row(&self, lane: LaneId, epoch: Epoch) -> Option<ProgressRow> {
        self.rows.get(&(lane.tp, epoch))?.get(usize::from(lane.handler)).cloned()
    }

    fn consumer(&self, lane: LaneId) -> Arc<apply::Consumer<DB>> {
        Arc::clone(&self.handlers[usize::from(lane.tp.topic)][usize::from(lane.handler)].0)
    }

    fn position(&self, tp: TopicPartition, offset: i64) -> Position {
        Position::new(Arc::clone(self.topics.name(tp)), tp.partition, offset)
    }
}

fn names<DB: Store>(handlers: &[Handler<DB>]) -> Vec<&'static str> {
    handlers.iter().map(|(consumer, _)| consumer.name()).collect()
}
