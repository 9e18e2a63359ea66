//! One process: a log scheduler for its partitions, and a queue scheduler for the dead letters of all partitions.

use std::collections::BTreeMap;

use handstamp_flow::queue::{
    Arrival, HoldLimits, QueueAction, QueueConfig, QueueEvent, QueueScheduler, Settlement, Ticket,
};
use handstamp_flow::waiting::{DispatchOptions, Dispatcher, LeaseEnd, LeaseStep, LeasedRow, ShareKey};
use handstamp_flow::{
    Action, BatchReport, Build, Config, Epoch, Event, FailurePolicy, LaneStart, LogScheduler, Millis,
    NextOffset, Offset, OnFailure, Order, OrderKey, Outcome, Restarts, RetryPolicy, Save, Saved, SavedResult,
    TopicPartition, TransactionTask,
};

use super::database::share_key;
use super::runner::{Environment, Request};
use super::scenario::{MessageId, Scenario};

const EPOCH: Epoch = Epoch(1);
const POLL: Millis = Millis(2_000);
const MAX_LEASED: usize = 100;

pub(super) struct Worker {
    number: u32,
    pub(super) build: Build,
    live: LogScheduler<()>,
    /// The next message to fetch. A restarted worker reads from the oldest unapplied one, and the inbox deduplicates.
    position: MessageId,
    waiting: QueueScheduler,
    dispatcher: Dispatcher,
    is_receiving: bool,
    /// Each leased dead letter, and whether it has failed before.
    leased: BTreeMap<Ticket, (MessageId, bool)>,
    next_ticket: u64,
    /// The batches that the world has yet to run.
    pub(super) started: Vec<Request>,
}

fn tp(partition: u32) -> TopicPartition {
    TopicPartition { topic: 0, partition: partition.cast_signed() }
}

fn row(key: &ShareKey, was_tried: bool) -> LeasedRow<'_> {
    let order_key = match key {
        ShareKey::Ordered(key) => Some(key.as_slice()),
        ShareKey::Unordered(_) | ShareKey::Tenant(_) => None,
    };
    LeasedRow { order_key, was_tried, was_parked: true, ..LeasedRow::default() }
}

impl Worker {
    pub(super) fn new(env: &mut Environment, number: u32, seed: u64) -> Self {
        let Scenario { order, workers, partitions, slots, batch_size, attempts, circuit_breaker, .. } =
            env.scenario;
        let on_failure = OnFailure::Park;
        let waiting = QueueConfig {
            max_running: slots,
            batch_size,
            max_messages: MAX_LEASED,
            max_bytes: 1 << 20,
            prefetch: Millis(250),
            refill_at: 8 * slots,
            order: Order::None,
            retry: RetryPolicy { attempts, on_failure, parks_stuck: false },
            park_limit: None,
            circuit_breaker,
            retries_parked: true,
            is_leased: true,
            chains: true,
            drain: Millis(0),
            seed,
            unix_time: Millis(0),
        };
        let dispatcher =
            Dispatcher::new(waiting, DispatchOptions { poll: POLL, ..DispatchOptions::default() });
        let mut worker = Self {
            number,
            build: Build(if env.now < env.scenario.deploys_from { 1 } else { 2 }),
            live: LogScheduler::new(Config { max_running: slots, seed, ..Config::default() }),
            position: env.database.handlers.unapplied.first().copied().unwrap_or_default(),
            waiting: QueueScheduler::new(dispatcher.scheduler_config(), HoldLimits::default()),
            dispatcher,
            is_receiving: false,
            leased: BTreeMap::new(),
            next_ticket: 0,
            started: Vec::new(),
        };
        let start = NextOffset(worker.position);
        let lane = LaneStart {
            acknowledged: start,
            order,
            attempts,
            on_failure,
            park_limit: FailurePolicy::DEFAULT.park_limit,
            circuit_breaker,
            retries_parked: true,
            batch_size,
            shares: true,
            parks_stuck: false,
            restarts: Restarts::default(),
        };
        let is_slowed = env.database.slowed_build == Some(worker.build);
        worker.step_live(env, vec![Event::Slowed { topic: 0, is_slowed }]);
        let assign =
            |partition| Event::Assigned { tp: tp(partition), epoch: EPOCH, start: Some(start), lane };
        worker.step_live(
            env,
            (0..partitions).filter(|partition| partition % workers == number).map(assign).collect(),
        );
        worker.step_waiting(env, QueueEvent::Tick);
        worker
    }

    pub(super) fn next_wakeup(&mut self, env: &Environment) -> Option<u64> {
        let record = env.scenario.message(self.position).map(|message| Millis(message.sent));
        let lease = self.is_receiving.then(|| self.dispatcher.next_lease(Millis(env.now)).at);
        [record, lease, self.live.next_wakeup(), self.waiting.next_wakeup()]
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.0)
    }

    /// Fetches records, leases dead letters and fires timers.
    pub(super) fn poll(&mut self, env: &mut Environment) {
        let mut events = vec![Event::Tick];
        while let Some(message) =
            env.scenario.message(self.position).filter(|message| message.sent <= env.now)
        {
            // Keys share two sub-lanes. The scheduler ignores the partitions of other workers.
            let key = Some(OrderKey(u64::from(message.key) * 8));
            events.push(Event::Record {
                tp: tp(env.scenario.partition(self.position)),
                epoch: EPOCH,
                offset: Offset(self.position),
                key,
                bytes: 1,
                handle: (),
            });
            self.position += 1;
        }
        self.step_live(env, events);
        self.step_waiting(env, QueueEvent::Tick);
        self.lease(env);
    }

    pub(super) fn finished(
        &mut self,
        env: &mut Environment,
        request: &Request,
        outcome: Outcome,
        mut report: BatchReport,
    ) {
        let batch = request.id;
        if !request.is_waiting {
            if report.applied > 0 {
                self.dispatcher.applied_elsewhere();
            }
            return self.step_live(env, vec![Event::Finished { batch, outcome, report }]);
        }
        let retries =
            self.leased.values().filter(|(id, is_retry)| *is_retry && request.messages.contains(id)).count();
        if report.applied > 0 {
            self.dispatcher.committed(report.applied, retries, report.handlers);
            self.dispatcher.applied(Millis(env.now), LeasedRow::default(), report.handlers);
        } else if outcome == Outcome::Failed && request.messages.len() == 1 {
            let key = share_key(&env.scenario, request.messages[0]);
            self.dispatcher.failed(Millis(env.now), row(&key, retries > 0), outcome, &mut report);
        }
        self.step_waiting(env, QueueEvent::Finished { batch, outcome, report });
        self.lease(env);
    }

    fn lease(&mut self, env: &mut Environment) {
        let Environment { scenario, database, now, .. } = env;
        if !self.is_receiving || Millis(*now) < self.dispatcher.next_lease(Millis(*now)).at {
            return;
        }
        let mut lease = self.dispatcher.begin(Millis(*now));
        let mut step = lease.start();
        let firsts = loop {
            step = match step {
                LeaseStep::Scan(scan) => lease.scanned(scan, database.scan(scenario, *now, scan), Millis(0)),
                LeaseStep::FindNewest => unreachable!("dead letters do not open the circuit breaker"),
                LeaseStep::Admit(_) => unreachable!("no message has a tenant"),
                LeaseStep::Find(shares) => lease
                    .found(shares.into_iter().map(|share| (database.share(scenario, *now, &share), share))),
                LeaseStep::Lease(ids) => break ids,
                LeaseStep::End => return self.dispatcher.end(Millis(*now), lease, LeaseEnd::Committed),
            };
        };
        let keys: Vec<_> = firsts.iter().map(|id| share_key(scenario, *id)).collect();
        let rows: Vec<_> = firsts
            .iter()
            .zip(&keys)
            .map(|(id, key)| row(key, database.letters[id].failed_at.is_some()))
            .collect();
        lease.leased(rows.iter().copied());
        let successors = lease.successors(firsts.len());
        self.dispatcher.end(Millis(*now), lease, LeaseEnd::Committed);
        let mut arrivals = Vec::new();
        for (first, row) in firsts.into_iter().zip(rows) {
            let arrival = Arrival {
                group: Some(OrderKey(scenario.unit(first).into())),
                unit: Some(OrderKey(first.try_into().unwrap_or_default())),
                ..self.dispatcher.arrival(row)
            };
            for (id, is_retry) in database.lease(scenario, self.number, first, successors) {
                self.dispatcher.acquired(is_retry);
                self.next_ticket += 1;
                self.leased.insert(Ticket(self.next_ticket), (id, is_retry));
                arrivals.push((Ticket(self.next_ticket), arrival));
            }
        }
        if !arrivals.is_empty() {
            self.is_receiving = false;
            self.step_waiting(env, QueueEvent::Received(arrivals));
        }
    }

    fn release(&mut self, env: &mut Environment, tickets: &[Ticket]) {
        for (id, is_retry) in tickets.iter().filter_map(|ticket| self.leased.remove(ticket)) {
            self.dispatcher.released(is_retry);
            env.database.letters.entry(id).and_modify(|letter| letter.leased_by = None);
            self.dispatcher.finished(row(&share_key(&env.scenario, id), is_retry));
        }
    }

    fn step_live(&mut self, env: &mut Environment, events: Vec<Event<()>>) {
        let mut actions = Vec::new();
        self.live.step_all(Millis(env.now), events, &mut actions);
        for action in actions {
            match action {
                Action::Start(batch) => {
                    let messages = batch
                        .parts
                        .iter()
                        .flat_map(|part| &part.records)
                        .map(|record| record.offset.0)
                        .collect();
                    self.started.push(Request {
                        worker: self.number,
                        build: self.build,
                        id: batch.id,
                        is_waiting: false,
                        task: batch.task,
                        messages,
                    });
                }
                Action::Commit(offsets) => self.step_live(env, vec![Event::Committed { offsets, ok: true }]),
                Action::SaveProgress(requests) => {
                    let save = |Save { tp, epoch, watermark, .. }| Saved {
                        tp,
                        epoch,
                        watermark,
                        result: SavedResult::Ok,
                    };
                    self.step_live(
                        env,
                        vec![Event::ProgressSaved { saved: requests.into_iter().map(save).collect() }],
                    );
                }
                Action::RetryParked { .. } => {
                    let retries = env.database.letters.values_mut().filter(|letter| letter.due < u64::MAX);
                    retries.for_each(|letter| letter.due = env.now);
                }
                Action::Slowed { is_slowed, .. } => {
                    env.database.slowed_build = is_slowed.then_some(self.build);
                }
                // A cancellation may come too late.
                Action::Cancel { .. } => {}
                other => unreachable!("nothing here causes {other:?}"),
            }
        }
    }

    fn step_waiting(&mut self, env: &mut Environment, event: QueueEvent) {
        for action in self.waiting.step(Millis(env.now), event) {
            match action {
                QueueAction::Receive(room) => {
                    self.is_receiving = true;
                    self.dispatcher.request(room);
                }
                QueueAction::Start(batch) => {
                    let messages = batch.tickets.iter().map(|ticket| self.leased[ticket].0).collect();
                    let task = batch.park.map_or(TransactionTask::Apply, |_| TransactionTask::Park);
                    self.started.push(Request {
                        worker: self.number,
                        build: self.build,
                        id: batch.id,
                        is_waiting: true,
                        task,
                        messages,
                    });
                }
                QueueAction::GiveBack(tickets) => self.release(env, &tickets),
                QueueAction::Ack(tickets) => {
                    self.release(env, &tickets);
                    self.step_waiting(
                        env,
                        QueueEvent::Acked(
                            tickets.into_iter().map(|ticket| (ticket, Settlement::Done)).collect(),
                        ),
                    );
                }
                other => unreachable!("nothing here causes {other:?}"),
            }
        }
    }
}
