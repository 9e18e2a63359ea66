use std::collections::{BTreeMap, HashMap};

use super::backlog::Backlog;
use super::passed_over::PassedOver;
use super::{HoldLimits, QueueAction, QueueBatch, QueueConfig, QueueEvent, Ticket};
use crate::handler::batcher::Batcher;
use crate::handler::chains::Chains;
use crate::handler::policy::HandlerPolicy;
use crate::handler::retry_slots::RetrySlots;
use crate::handler::throttle::Throttle;
use crate::{BatchId, Millis, OrderKey};

/// The state of the connection to the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceState {
    Open,
    /// Running batches have until this time to finish. No handler call starts.
    Draining(Millis),
    Closing,
    /// The scheduler reconnects at this time, once the database has accepted a write.
    Closed(Millis),
    Opening,
}

/// The state of a request that the scheduler has at most one of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    NotBefore(Millis),
    Pending,
}

impl Request {
    /// Marks it pending if it is due, and returns whether it did.
    pub(super) fn start(&mut self, now: Millis) -> bool {
        let is_due = self.due().is_some_and(|at| at <= now);
        if is_due {
            *self = Self::Pending;
        }
        is_due
    }

    pub(super) fn due(self) -> Option<Millis> {
        if let Self::NotBefore(at) = self { Some(at) } else { None }
    }
}

/// Consecutive failures, by what failed.
#[derive(Debug, Default)]
pub(super) struct Streaks {
    pub(super) database: u32,
    pub(super) source: u32,
    pub(super) acks: u32,
}

/// Decides what to receive, run, extend and acknowledge. It starts with an open source and a working database.
#[derive(Debug)]
pub struct QueueScheduler {
    pub(super) config: QueueConfig,
    pub(super) limits: HoldLimits,
    pub(super) now: Millis,
    pub(super) actions: Vec<QueueAction>,
    pub(super) source: SourceState,
    pub(super) is_stopping: bool,
    /// When a shutdown cancels the running batches.
    pub(super) cancel_at: Option<Millis>,
    pub(super) streaks: Streaks,
    pub(super) receive: Request,
    pub(super) ack: Request,
    pub(super) extend: Request,
    /// When the pending extension was requested.
    pub(super) extend_sent: Millis,
    /// Set while the database is not known to work.
    pub(super) probe: Option<Request>,
    /// When a probe first failed, unless one has succeeded since.
    pub(super) outage_since: Option<Millis>,
    /// When the database last accepted a write.
    pub(super) last_write: Millis,
    pub(super) backlog: Backlog,
    /// The size of each committed message that is not acknowledged yet.
    pub(super) committed: BTreeMap<Ticket, usize>,
    /// The running batches.
    pub(super) batches: BTreeMap<BatchId, QueueBatch>,
    pub(super) running_messages: usize,
    /// The group of each running batch that has one.
    pub(super) running_groups: BTreeMap<BatchId, OrderKey>,
    pub(super) next_batch: u64,
    pub(super) chains: Chains<Ticket>,
    /// How many running or ready messages keep the handler busy for `prefetch`.
    pub(super) window: usize,
    pub(super) batcher: Batcher<Ticket>,
    /// How many more redelivered messages run alone, because a failed batch was returned before it could be split.
    pub(super) run_alone: usize,
    pub(super) policy: HandlerPolicy<Ticket>,
    pub(super) retry_slots: RetrySlots,
    /// Until when it receives nothing, unless a batch ends, because it has given messages back.
    pub(super) busy_until: Millis,
    /// The classes that get the next slots, longest waiting first.
    pub(super) passed_over: Vec<PassedOver>,
    /// Until when each group's retries leave its unit to live messages, after one has failed.
    pub(super) backoffs: HashMap<OrderKey, Millis>,
    /// The messages before this one have been rescued for their age.
    pub(super) aged_before: Ticket,
    /// The rate at which messages are rescued to make room, while none applies.
    pub(super) rescue_throttle: Throttle,
}

/// The state that metrics and health report.
#[derive(Clone, Copy, Debug)]
pub struct QueueSnapshot {
    pub messages: usize,
    pub bytes: usize,
    pub running: usize,
    pub is_circuit_open: bool,
    /// A message that keeps hitting database failures.
    pub stuck: Option<Ticket>,
    /// The message that has been retried for longest, and since when.
    pub retrying: Option<(Millis, Ticket)>,
}

impl QueueScheduler {
    #[must_use]
    pub fn new(config: QueueConfig, limits: HoldLimits) -> Self {
        let idle = Request::NotBefore(Millis(0));
        Self {
            config,
            limits,
            now: Millis(0),
            actions: Vec::new(),
            source: SourceState::Open,
            is_stopping: false,
            cancel_at: None,
            streaks: Streaks::default(),
            receive: idle,
            ack: idle,
            extend: idle,
            extend_sent: Millis(0),
            probe: None,
            outage_since: None,
            last_write: Millis(0),
            backlog: Backlog::default(),
            committed: BTreeMap::new(),
            batches: BTreeMap::new(),
            running_messages: 0,
            running_groups: BTreeMap::new(),
            next_batch: 0,
            chains: Chains::new(),
            window: config.max_running,
            batcher: Batcher::new(config.batch_size),
            run_alone: 0,
            policy: HandlerPolicy::new(config.seed, config.unix_time),
            backoffs: HashMap::new(),
            busy_until: Millis(0),
            passed_over: Vec::new(),
            retry_slots: RetrySlots::new(config.max_running),
            aged_before: Ticket(0),
            rescue_throttle: Throttle::default(),
        }
    }

    /// Processes an event, and returns the actions to execute in order.
    pub fn step(&mut self, now: Millis, event: QueueEvent) -> Vec<QueueAction> {
        self.now = self.now.max(now);
        match event {
            QueueEvent::Opened(limits) => self.opened(limits),
            QueueEvent::Received(arrivals) => self.received(arrivals),
            QueueEvent::ReceiveFailed => self.receive_failed(),
            QueueEvent::Finished { batch, outcome, report } => self.finished(batch, outcome, report),
            QueueEvent::Suspected { batch, crashes } => self.suspected(batch, &crashes),
            QueueEvent::Acked(results) => self.acked(&results),
            QueueEvent::Extended(results) => self.extended(&results),
            QueueEvent::Probed(works) => self.probed(works),
            QueueEvent::Closed => self.closed(),
            QueueEvent::Paused(is_paused) => self.set_paused(is_paused),
            QueueEvent::Slowed(is_slowed) => self.policy.set_slowed(is_slowed),
            QueueEvent::Tick => {}
            QueueEvent::Drain => self.shut_down(),
        }
        if self.policy.is_paused() {
            self.drain();
        }
        self.dispatch();
        self.maintain_connection();
        std::mem::take(&mut self.actions)
    }

    /// Sets a delivery limit that the source has learned since it was opened.
    pub fn set_delivery_limit(&mut self, deliveries: Option<u32>) {
        self.limits.deliveries = deliveries;
    }

    /// Returns when [`QueueEvent::Tick`] is due, unless another event arrives first.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Millis> {
        let holds_any = !self.backlog.entries.is_empty();
        [
            self.backlog.next_wakeup(),
            self.policy.next_wakeup(),
            self.policy.gap_end(self.now),
            self.extend.due().filter(|_| holds_any),
            self.ack.due(),
            self.receive.due(),
            self.probe.and_then(Request::due),
            self.next_rescue().map(|(_, at)| at),
            self.lingers_until(),
            self.next_give_back(),
            Some(self.busy_until),
            self.rescue_throttle.until(self.now),
            self.retry_slots.next_wakeup(self.now).filter(|_| !self.backlog.retries.is_empty()),
            self.cancel_at,
            self.backoffs.values().min().copied(),
            match self.source {
                SourceState::Open => self.hold_deadline(),
                SourceState::Draining(at) | SourceState::Closed(at) => Some(at),
                SourceState::Closing | SourceState::Opening => None,
            },
        ]
        .into_iter()
        .flatten()
        // `step` has acted on past deadlines, or they wait for an answer.
        .filter(|at| *at > self.now)
        .min()
    }

    /// Returns whether the shutdown is complete.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_stopping
            && matches!(self.source, SourceState::Closed(_) | SourceState::Opening)
            && self.batches.is_empty()
    }

    #[must_use]
    pub fn snapshot(&self) -> QueueSnapshot {
        let mut entries = self.backlog.entries.iter();
        QueueSnapshot {
            messages: self.in_flight_messages(),
            bytes: self.in_flight_bytes(),
            running: self.batches.len(),
            is_circuit_open: self.policy.is_circuit_holding(
                self.now,
                entries.clone().any(|(_, entry)| entry.retrying_since.is_some()),
            ),
            retrying: entries
                .clone()
                .filter_map(|(ticket, entry)| Some((entry.retrying_since?, *ticket)))
                .min(),
            stuck: entries.find(|(_, entry)| entry.retry.is_stuck()).map(|(ticket, _)| *ticket),
        }
    }

    pub(super) fn in_flight_messages(&self) -> usize {
        self.backlog.entries.len() + self.committed.len()
    }

    pub(super) fn in_flight_bytes(&self) -> usize {
        self.backlog.bytes + self.committed.values().sum::<usize>()
    }
}
