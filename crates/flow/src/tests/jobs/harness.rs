//! Leases and runs jobs as a worker does, on a simulated clock and table, and records the calls.

use std::collections::{BTreeMap, BTreeSet};

use crate::queue::{
    Arrival, HoldLimits, QueueAction, QueueConfig, QueueEvent, QueueScheduler, Settlement, Ticket,
};
use crate::tests::queues::leasing;
use crate::waiting::{DuePosition, LeaseLimits, Page, ShareKey, ShareResult, WaitingEvent, WaitingSearch};
use crate::{BatchId, BatchReport, Millis, OrderKey, Outcome, RetryPolicy};

const TICK: usize = 10;

#[derive(Clone, Copy)]
pub(super) struct Workload {
    pub(super) jobs: u32,
    pub(super) workers: usize,
    pub(super) circuit_breaker: bool,
    pub(super) key: fn(u32) -> Option<i32>,
    pub(super) submitted: fn(u32) -> u64,
    /// Is given the time and a job. Returns the call's duration and outcome.
    pub(super) call: fn(u64, u32) -> (u64, Outcome),
    pub(super) duration: u64,
}

#[derive(Default)]
pub(super) struct History {
    /// The attempt number of each call.
    pub(super) calls: Vec<u32>,
    /// How long after its submission each job was applied.
    pub(super) latencies: BTreeMap<u32, u64>,
    pub(super) leases: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    due: u64,
    job: u32,
    failures: u32,
}

struct Worker {
    workload: Workload,
    history: History,
    now: Millis,
    scheduler: QueueScheduler,
    search: WaitingSearch,
    limits: LeaseLimits,
    room: usize,
    /// The rows without a lease, by whether they are retries and by key.
    table: BTreeMap<(bool, ShareKey), BTreeSet<Row>>,
    leased: BTreeMap<Ticket, Row>,
    running: BTreeMap<(u64, BatchId), (Row, Outcome)>,
}

impl Workload {
    pub(super) fn run(self) -> History {
        let config = QueueConfig {
            max_running: self.workers,
            batch_size: 1,
            refill_at: 8 * self.workers,
            circuit_breaker: self.circuit_breaker,
            retry: RetryPolicy { attempts: u32::MAX, ..leasing().retry },
            ..leasing()
        };
        let mut worker = Worker {
            workload: self,
            history: History::default(),
            now: Millis(0),
            scheduler: QueueScheduler::new(config, HoldLimits::default()),
            search: WaitingSearch::new(Millis(200)),
            limits: LeaseLimits::new(self.workers, config.max_messages),
            room: 0,
            table: BTreeMap::new(),
            leased: BTreeMap::new(),
            running: BTreeMap::new(),
        };
        (0..self.jobs).for_each(|job| worker.insert(Row { due: (self.submitted)(job), job, failures: 0 }));
        for now in (0..self.duration).step_by(TICK) {
            worker.now = Millis(now);
            while let Some(call) = worker.running.first_entry().filter(|call| call.key().0 <= now) {
                let ((_, batch), (row, outcome)) = call.remove_entry();
                worker.finish(batch, row, outcome);
            }
            worker.step(QueueEvent::Tick);
            if worker.room > 0 {
                worker.lease();
            }
        }
        worker.history
    }
}

impl Worker {
    fn insert(&mut self, row: Row) {
        let key = (self.workload.key)(row.job).map_or(ShareKey::NONE, ShareKey::Unordered);
        self.table.entry((row.failures > 0, key)).or_default().insert(row);
    }

    fn lease(&mut self) {
        let (now, start) = (self.now, DuePosition::default());
        let retries = self.limits.retries.available(now, self.room);
        for scan in self.search.scans(now, retries > 0) {
            let due = self.table.iter().filter(|((is_retry, _), rows)| {
                *is_retry == scan.is_retry && rows.first().is_some_and(|row| row.due <= now.0)
            });
            let keys = due.map(|((_, key), _)| (start, key.clone())).collect();
            self.search.scanned(now, scan, Page { keys, ..Page::default() });
        }
        let mut found = Vec::new();
        for share in self.search.shares(now, self.room, retries, self.limits.retries.is_circuit_open()) {
            let rows = self.table.entry((share.is_retry, share.key.clone())).or_default();
            let mut due = rows.range(..Row { due: now.0 + 1, job: 0, failures: 0 }).copied();
            let next = || if share.is_reversed { due.next_back() } else { due.next() };
            let taken: Vec<_> = std::iter::from_fn(next).take(share.limit).collect();
            let result =
                if taken.len() == share.limit { ShareResult::More(start) } else { ShareResult::Empty };
            found.extend(taken.iter().filter_map(|row| rows.take(row)));
            self.search.share_ended(now, share, result);
        }
        if found.is_empty() {
            return;
        }
        self.search.leased(now, found.iter().any(|row| row.failures == 0));
        if found.iter().any(|row| row.failures > 0) {
            self.limits.retries.found(now);
        }
        let arrivals = found.into_iter().map(|row| self.hold(row)).collect();
        self.room = 0;
        self.step(QueueEvent::Received(arrivals));
    }

    fn hold(&mut self, row: Row) -> (Ticket, Arrival) {
        let ticket = Ticket(self.history.leases);
        self.history.leases += 1;
        self.limits.leased(row.failures > 0);
        self.leased.insert(ticket, row);
        let key = (self.workload.key)(row.job).map(|key| OrderKey(key.unsigned_abs().into()));
        (ticket, Arrival { key, failures: row.failures, ..Arrival::default() })
    }

    fn release(&mut self, ticket: Ticket) -> Row {
        let row = self.leased.remove(&ticket).unwrap();
        self.limits.released(row.failures > 0);
        row
    }

    fn finish(&mut self, batch: BatchId, row: Row, outcome: Outcome) {
        let (key, was_retry) = ((self.workload.key)(row.job), row.failures > 0);
        if outcome == Outcome::Done {
            self.history.latencies.insert(row.job, self.now.0 - (self.workload.submitted)(row.job));
            self.limits.succeeded(1, was_retry.into(), Millis(0));
            self.limits.retries.applied(self.now);
            self.search.record(self.now, WaitingEvent::Applied(key));
        } else {
            if was_retry {
                self.limits.retries.failed();
            }
            if self.workload.circuit_breaker {
                self.search.record(self.now, WaitingEvent::Failed { key, was_retry });
            }
        }
        let report = BatchReport { applied: (outcome == Outcome::Done).into(), ..BatchReport::default() };
        self.step(QueueEvent::Finished { batch, outcome, report });
    }

    fn step(&mut self, event: QueueEvent) {
        let mut acked = Vec::new();
        for action in self.scheduler.step(self.now, event) {
            match action {
                QueueAction::Receive(room) => self.room = room,
                QueueAction::Start(batch) => {
                    let row = self.leased[&batch.tickets[0]];
                    let (took, outcome) = (self.workload.call)(self.now.0, row.job);
                    self.history.calls.push(batch.attempt);
                    self.running.insert((self.now.0 + took, batch.id), (row, outcome));
                }
                QueueAction::Defer { ticket, failures, delay } => {
                    let row = self.release(ticket);
                    self.insert(Row { due: (self.now + delay).0, failures, ..row });
                }
                QueueAction::GiveBack(tickets) => {
                    for ticket in tickets {
                        let row = self.release(ticket);
                        self.insert(row);
                    }
                }
                QueueAction::Ack(tickets) => {
                    for ticket in tickets {
                        self.release(ticket);
                        acked.push((ticket, Settlement::Done));
                    }
                }
                QueueAction::Circuit { is_open } => self.limits.retries.set_circuit(self.now, is_open),
                _ => {}
            }
        }
        if !acked.is_empty() {
            self.step(QueueEvent::Acked(acked));
        }
    }
}
