//! One process: its dispatcher and scheduler, connected as in the runtime.

use std::collections::{BTreeMap, VecDeque};

use handstamp_flow::queue::{
    Arrival, HoldLimits, QueueAction, QueueBatch, QueueEvent, QueueScheduler, Settlement, Ticket,
};
use handstamp_flow::waiting::{Dispatcher, LeaseEnd, LeaseTransaction, NextLease, ParkCause, ShareKey};
use handstamp_flow::{BatchId, Millis, OrderKey, ShutdownPhase, UnrecordedCalls};

use super::batch::Stage;
use super::checks::Harm;
use super::scenario::{Fault, PARK_LIMIT};
use super::table::Row;
use super::world::Environment;
use crate::check::{Checked, ensure};
use crate::report::Invariant;

/// How long a transaction takes next to the database.
pub(super) const ROUND_TRIP: u64 = 2;

/// A job in flight.
pub(super) struct Job {
    pub(super) row: Row,
    /// Whether it has its row's lease. A successor gets that when its predecessor applies.
    pub(super) is_leased: bool,
    pub(super) successor: Option<Ticket>,
    pub(super) has_permit: bool,
    /// Set if its last failure was permanent.
    pub(super) rejection: Option<ParkCause>,
}

enum Receive {
    None,
    Waiting,
    /// The rows are `None` if it fails.
    Leasing {
        until: u64,
        lease: Box<LeaseTransaction>,
        chains: Option<Vec<Vec<Row>>>,
    },
}

/// A write that gives jobs back.
struct GiveBack {
    until: u64,
    jobs: Vec<Job>,
    closes: bool,
}

pub(super) struct Process {
    pub(super) transaction_time: u64,
    /// When it may next ask for a permit.
    pub(super) next_request: u64,
    pub(super) dispatcher: Dispatcher,
    scheduler: QueueScheduler,
    pub(super) events: VecDeque<QueueEvent>,
    receive: Receive,
    is_receive_cancelled: bool,
    pub(super) jobs: BTreeMap<Ticket, Job>,
    next_ticket: u64,
    giving_back: VecDeque<GiveBack>,
    /// The running batches, by the end of their stage.
    pub(super) batches: BTreeMap<(u64, BatchId), (QueueBatch, Stage)>,
    pub(super) phase: ShutdownPhase,
    pub(super) unrecorded: UnrecordedCalls,
    pub(super) harm: Harm,
    /// The scheduler's next deadline.
    wakeup: Option<Millis>,
}

impl Process {
    pub(super) fn new(env: &Environment, distance: u64) -> Self {
        let dispatcher = Dispatcher::new(env.scenario.config, env.scenario.options);
        Self {
            transaction_time: ROUND_TRIP + distance,
            next_request: 0,
            scheduler: QueueScheduler::new(dispatcher.scheduler_config(), HoldLimits::default()),
            dispatcher,
            events: [QueueEvent::Tick].into(),
            receive: Receive::None,
            is_receive_cancelled: false,
            jobs: BTreeMap::new(),
            next_ticket: 0,
            giving_back: VecDeque::new(),
            batches: BTreeMap::new(),
            phase: ShutdownPhase::Running,
            unrecorded: UnrecordedCalls::new(PARK_LIMIT, env.scenario.on_unknown),
            harm: Harm::default(),
            wakeup: None,
        }
    }

    pub(super) fn stop(&mut self, now: u64) {
        self.harm.stop_signalled(now);
        self.phase = ShutdownPhase::Draining;
        self.events.push_back(QueueEvent::Drain);
    }

    /// Leaves its jobs to wait for the end of their leases.
    pub(super) fn kill(self, env: &mut Environment) {
        let leasing =
            if let Receive::Leasing { chains: Some(chains), .. } = &self.receive { &chains[..] } else { &[] };
        let returning = self.giving_back.iter().flat_map(|write| &write.jobs);
        let held = self.jobs.values().chain(returning).filter(|job| job.is_leased).map(|job| &job.row);
        for row in held.chain(leasing.iter().map(|chain| &chain[0])) {
            env.calls.ended(env.now, row);
            let row = env.table.row(row.id);
            row.waits_since = row.due;
        }
    }

    fn receive_due(&mut self, env: &Environment) -> Option<u64> {
        match self.receive {
            Receive::None => None,
            Receive::Leasing { until, .. } => Some(until),
            Receive::Waiting if self.is_receive_cancelled => Some(env.now),
            Receive::Waiting if env.scenario.is_paced && self.jobs.values().any(|job| !job.has_permit) => {
                None
            }
            Receive::Waiting => {
                let NextLease { at, is_idle } = self.dispatcher.next_lease(Millis(env.now));
                Some(if is_idle { at.0.max(env.table.first_due()?) } else { at.0 })
            }
        }
    }

    pub(super) fn next_wakeup(&mut self, env: &Environment) -> Option<u64> {
        let (batch, event) =
            (self.batches.keys().next().map(|(at, _)| *at), self.events.front().map(|_| env.now));
        let write = self.giving_back.front().map(|write| write.until);
        [event, batch, write, self.receive_due(env), self.wakeup.map(|at| at.0)].into_iter().flatten().min()
    }

    /// Does what is due.
    pub(super) fn step(&mut self, env: &mut Environment) -> Checked {
        if let Some(entry) = self.batches.first_entry().filter(|entry| entry.key().0 <= env.now) {
            let (batch, stage) = entry.remove();
            self.advance(env, batch, stage)?;
        } else if self.giving_back.front().is_some_and(|write| write.until <= env.now) {
            self.end_give_back(env);
        } else if self.receive_due(env).is_some_and(|at| at <= env.now) {
            self.lease(env);
        } else {
            self.events.push_back(QueueEvent::Tick);
        }
        while let Some(event) = self.events.pop_front() {
            for action in self.scheduler.step(Millis(env.now), event) {
                self.perform(env, action)?;
            }
            if self.events.is_empty() {
                self.wakeup = self.scheduler.next_wakeup();
            }
        }
        Ok(())
    }

    fn lease(&mut self, env: &mut Environment) {
        let now = Millis(env.now);
        match std::mem::replace(&mut self.receive, Receive::None) {
            Receive::Leasing { lease, chains, .. } => {
                let end = if chains.is_some() { LeaseEnd::Committed } else { LeaseEnd::Failed };
                self.dispatcher.end(now, *lease, end);
                let arrivals: Vec<_> =
                    chains.into_iter().flatten().flat_map(|chain| self.acquire(env, chain)).collect();
                if arrivals.is_empty() {
                    self.receive = Receive::Waiting;
                } else {
                    self.events.push_back(QueueEvent::Received(arrivals));
                }
            }
            _ if self.is_receive_cancelled => self.events.push_back(QueueEvent::Received(Vec::new())),
            _ => {
                let mut lease = Box::new(self.dispatcher.begin(now));
                let works = env.scenario.fault_at(env.now) != Fault::Leases;
                let chains = works.then(|| env.table.lease(env.now, &mut lease));
                self.receive = Receive::Leasing { until: env.now + self.transaction_time, lease, chains };
            }
        }
    }

    fn acquire(&mut self, env: &Environment, chain: Vec<Row>) -> Vec<(Ticket, Arrival)> {
        let (length, mut arrivals) = (chain.len(), Vec::new());
        let unit = (length > 1).then_some(OrderKey(self.next_ticket));
        for (index, row) in chain.into_iter().enumerate() {
            let (ticket, leased) = (Ticket(self.next_ticket), row.as_leased());
            self.next_ticket += 1;
            let tenant = leased.key_hash.or(leased.order_key.map(|key| key[0].into()));
            let arrival = self.dispatcher.arrival(leased);
            let key = arrival.key.or(tenant.map(|tenant| OrderKey(tenant.unsigned_abs().into())));
            arrivals.push((ticket, Arrival { unit, group: env.scenario.group(&row), key, ..arrival }));
            self.dispatcher.tenant_acquired(leased);
            self.dispatcher.acquired(row.is_retry());
            let successor = (index + 1 < length).then_some(Ticket(self.next_ticket));
            self.jobs.insert(
                ticket,
                Job { row, is_leased: index == 0, successor, has_permit: false, rejection: None },
            );
        }
        arrivals
    }

    fn release(&mut self, ticket: Ticket) -> Job {
        let job = self.jobs.remove(&ticket).expect("a ticket is released once");
        self.dispatcher.released(job.row.is_retry());
        self.dispatcher.tenant_released(job.row.as_leased());
        job
    }

    pub(super) fn give_back(&mut self, env: &mut Environment, row: &Row) {
        let keeps_place = !row.is_retry() && row.key == ShareKey::NONE && row.tenant.is_none();
        env.calls.tenant.given_back(row);
        env.table.reschedule(row.id, if keeps_place { row.due } else { env.now }, row.is_taken);
        self.dispatcher.returned(Millis(env.now), row.as_leased());
    }

    fn end_give_back(&mut self, env: &mut Environment) {
        let Some(GiveBack { jobs, closes, .. }) = self.giving_back.pop_front() else { return };
        for job in jobs.into_iter().rev() {
            self.dispatcher.released(job.row.is_retry());
            self.dispatcher.tenant_released(job.row.as_leased());
            if job.is_leased {
                self.give_back(env, &job.row);
            }
        }
        self.events.extend(closes.then_some(QueueEvent::Closed));
    }

    fn perform(&mut self, env: &mut Environment, action: QueueAction) -> Checked {
        let (now, closes) = (Millis(env.now), matches!(action, QueueAction::Close(_)));
        match action {
            QueueAction::Receive(room) => {
                self.dispatcher.request(if env.scenario.options.has_rate_limit { 1 } else { room });
                (self.receive, self.is_receive_cancelled) = (Receive::Waiting, false);
            }
            QueueAction::CancelReceive => self.is_receive_cancelled = true,
            QueueAction::Start(batch) => {
                if batch.park.is_none() {
                    self.harm.may_start(env.now, &batch)?;
                }
                self.batches.insert((env.now + self.transaction_time, batch.id), (batch, Stage::Beginning));
            }
            QueueAction::Ack(tickets) => {
                for &ticket in &tickets {
                    let Job { row, is_leased, successor, .. } = self.release(ticket);
                    if is_leased {
                        self.dispatcher.settled(row.as_leased());
                    }
                    if is_leased && successor.is_none() {
                        self.dispatcher.finished(row.as_leased());
                    }
                }
                let done = tickets.into_iter().map(|ticket| (ticket, Settlement::Done));
                self.events.push_back(QueueEvent::Acked(done.collect()));
            }
            QueueAction::Defer { ticket, failures, delay } => {
                let id = self.release(ticket).row.id;
                env.table.retry_at(id, (now + delay).0, failures);
                self.dispatcher.deferred(now, id, delay);
            }
            QueueAction::GiveBack(tickets) | QueueAction::Close(tickets) => {
                let jobs =
                    tickets.iter().map(|ticket| self.jobs.remove(ticket).expect("it is in flight")).collect();
                self.giving_back.push_back(GiveBack {
                    until: env.now + env.scenario.give_back_time,
                    jobs,
                    closes,
                });
            }
            QueueAction::Circuit { is_open } => {
                ensure(env.scenario.trouble.is_none(), Invariant::Bounded, || {
                    "one tenant opened the breaker".to_owned()
                })?;
                self.dispatcher.set_circuit(now, is_open);
                let leasing = match &self.receive {
                    Receive::Leasing { chains: Some(chains), .. } => chains.len(),
                    _ => 0,
                };
                self.harm.breaker_opened(env.now, self.jobs.len() + leasing);
            }
            QueueAction::Probe => self.events.push_back(QueueEvent::Probed(true)),
            QueueAction::Open => self.events.push_back(QueueEvent::Opened(Some(HoldLimits::default()))),
            QueueAction::Stop(..) => self.stop(env.now),
            QueueAction::CancelBatches => self.phase = ShutdownPhase::Cancelled,
            QueueAction::Slowed(is_slowed) => {
                ensure(!is_slowed || env.scenario.trouble.is_none(), Invariant::Bounded, || {
                    "one tenant slowed the consumer".to_owned()
                })?;
            }
            QueueAction::RetryParked => {}
            other => unreachable!("nothing here causes {other:?}"),
        }
        Ok(())
    }
}
