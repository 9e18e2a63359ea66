//! Leases and runs jobs as a worker does, on a simulated clock and table, and records the calls.

use std::collections::{BTreeMap, BTreeSet};

use crate::queue::{
    Arrival, HoldLimits, QueueAction, QueueConfig, QueueEvent, QueueScheduler, Settlement, Ticket,
};
use crate::tests::queues::leasing;
use crate::waiting::{
    Candidate, DispatchOptions, Dispatcher, DuePosition, KeyShare, LeaseEnd, LeaseStep, LeasedRow, Page,
    ShareKey, ShareRows,
};
use crate::{BatchId, BatchReport, Millis, OrderKey, Outcome, RetryPolicy};

const TICK: usize = 10;

/// How a job that has failed runs again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RerunKind {
    Retry,
    /// It is a dead letter with a scheduled retry.
    Replay,
    /// Its id was submitted again, which resets its attempts.
    Resubmission,
}

#[derive(Clone, Copy)]
pub(super) struct Workload<'a> {
    pub(super) jobs: u32,
    pub(super) workers: usize,
    pub(super) poll: u64,
    /// Whether a lease overtakes the rows that are being given back, as when both wait for SQLite's write lock.
    pub(super) gives_back_late: bool,
    pub(super) circuit_breaker: bool,
    pub(super) returns_as: RerunKind,
    pub(super) key: fn(u32) -> Option<i32>,
    /// The jobs of a group run one at a time.
    pub(super) group: fn(u32) -> Option<OrderKey>,
    pub(super) submitted: &'a dyn Fn(u32) -> u64,
    /// Is given the time and a job. Returns the call's duration and outcome.
    pub(super) call: &'a dyn Fn(u64, u32) -> (u64, Outcome),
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

struct Worker<'a> {
    workload: Workload<'a>,
    history: History,
    now: Millis,
    scheduler: QueueScheduler,
    dispatcher: Dispatcher,
    is_receiving: bool,
    /// The rows without a lease, by whether they are retries and by key.
    table: BTreeMap<(bool, ShareKey), BTreeSet<Row>>,
    leased: BTreeMap<Ticket, Row>,
    returning: Vec<Ticket>,
    running: BTreeMap<(u64, BatchId), (Row, Outcome)>,
}

impl Workload<'_> {
    pub(super) fn run(self) -> History {
        let config = QueueConfig {
            batch_size: 1,
            circuit_breaker: self.circuit_breaker,
            retries_parked: true,
            retry: RetryPolicy { attempts: u32::MAX, ..leasing().retry },
            ..leasing()
        };
        let options =
            DispatchOptions { workers: self.workers, poll: Millis(self.poll), ..DispatchOptions::default() };
        let dispatcher = Dispatcher::new(config, options);
        let mut worker = Worker {
            workload: self,
            history: History::default(),
            now: Millis(0),
            scheduler: QueueScheduler::new(dispatcher.scheduler_config(), HoldLimits::default()),
            dispatcher,
            is_receiving: false,
            table: BTreeMap::new(),
            leased: BTreeMap::new(),
            returning: Vec::new(),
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
            while worker.is_receiving && worker.dispatcher.next_lease(worker.now).at <= worker.now {
                worker.lease();
                worker.give_back();
            }
        }
        worker.history
    }
}

impl Worker<'_> {
    fn rows_like(&mut self, row: Row) -> &mut BTreeSet<Row> {
        let key = (self.workload.key)(row.job).map_or(ShareKey::NONE, ShareKey::Unordered);
        self.table.entry((row.failures > 0, key)).or_default()
    }

    fn insert(&mut self, row: Row) {
        self.rows_like(row).insert(row);
    }

    fn describe(&self, row: Row) -> LeasedRow<'static> {
        let was_parked = self.workload.returns_as == RerunKind::Replay && row.failures > 0;
        LeasedRow {
            key_hash: (self.workload.key)(row.job),
            attempts: if self.workload.returns_as == RerunKind::Resubmission { 0 } else { row.failures },
            was_tried: row.failures > 0,
            is_stored: !was_parked,
            was_parked,
            ..LeasedRow::default()
        }
    }

    fn due_keys(&self, is_retry: bool) -> impl Iterator<Item = ShareKey> {
        let is_due = |rows: &BTreeSet<Row>| rows.first().is_some_and(|row| row.due <= self.now.0);
        self.table
            .iter()
            .filter(move |(class, rows)| class.0 == is_retry && is_due(rows))
            .map(|((_, key), _)| key.clone())
    }

    /// Returns a share's rows, and adds them to `seen`.
    fn find(&mut self, share: &KeyShare, seen: &mut BTreeMap<i64, Row>) -> ShareRows {
        let rows = self.table.entry((share.is_retry, share.key.clone())).or_default();
        let mut due = rows.range(..Row { due: self.now.0 + 1, job: 0, failures: 0 });
        let next = || if share.is_reversed { due.next_back() } else { due.next() };
        let candidates = std::iter::from_fn(next).take(share.limit).map(|row| {
            seen.insert(row.job.into(), *row);
            Candidate { position: DuePosition { micros: 0, id: row.job.into() }, bytes: 0 }
        });
        ShareRows { candidates: candidates.collect(), ..ShareRows::default() }
    }

    fn lease(&mut self) {
        let (mut lease, mut seen) = (self.dispatcher.begin(self.now), BTreeMap::new());
        let mut step = lease.start();
        let rows = loop {
            step = match step {
                LeaseStep::Scan(scan) => {
                    let keys =
                        self.due_keys(scan.is_retry).map(|key| (DuePosition::default(), key)).collect();
                    lease.scanned(scan, Page { keys, ..Page::default() }, Millis(0))
                }
                LeaseStep::FindNewest => {
                    lease.found_newest(self.due_keys(false).find(|key| *key != ShareKey::NONE))
                }
                LeaseStep::Admit(_) => unreachable!("no job has a tenant"),
                LeaseStep::Find(shares) => {
                    lease.found(shares.into_iter().map(|share| (self.find(&share, &mut seen), share)))
                }
                LeaseStep::Lease(ids) => break ids.iter().map(|id| seen[id]).collect::<Vec<_>>(),
                LeaseStep::End => return self.dispatcher.end(self.now, lease, LeaseEnd::Committed),
            };
        };
        lease.leased(rows.iter().map(|row| self.describe(*row)));
        self.dispatcher.end(self.now, lease, LeaseEnd::Committed);
        let arrivals = rows.into_iter().map(|row| self.hold(row)).collect();
        self.is_receiving = false;
        self.step(QueueEvent::Received(arrivals));
    }

    fn hold(&mut self, row: Row) -> (Ticket, Arrival) {
        let ticket = Ticket(self.history.leases);
        self.history.leases += 1;
        self.rows_like(row).remove(&row);
        self.dispatcher.acquired(row.failures > 0);
        self.leased.insert(ticket, row);
        let key = (self.workload.key)(row.job).map(|key| OrderKey(key.unsigned_abs().into()));
        let group = (self.workload.group)(row.job);
        (ticket, Arrival { group, key, ..self.dispatcher.arrival(self.describe(row)) })
    }

    fn release(&mut self, ticket: Ticket) -> Row {
        let row = self.leased.remove(&ticket).unwrap();
        self.dispatcher.released(row.failures > 0);
        row
    }

    fn give_back(&mut self) {
        while let Some(ticket) = self.returning.pop() {
            let row = self.release(ticket);
            self.insert(row);
            self.dispatcher.returned(self.now, self.describe(row));
        }
    }

    fn finish(&mut self, batch: BatchId, row: Row, outcome: Outcome) {
        let leased = self.describe(row);
        let mut report = BatchReport { applied: (outcome == Outcome::Done).into(), ..BatchReport::default() };
        if outcome == Outcome::Done {
            self.history.latencies.insert(row.job, self.now.0 - (self.workload.submitted)(row.job));
            self.dispatcher.committed(1, leased.was_tried.into(), Millis(0));
            self.dispatcher.applied(self.now, leased, Millis(0));
        } else {
            self.dispatcher.failed(self.now, leased, outcome, &mut report);
        }
        self.step(QueueEvent::Finished { batch, outcome, report });
    }

    fn step(&mut self, event: QueueEvent) {
        let (mut acked, mut is_probing) = (Vec::new(), false);
        for action in self.scheduler.step(self.now, event) {
            match action {
                QueueAction::Receive(room) => {
                    self.is_receiving = true;
                    self.dispatcher.request(room);
                }
                QueueAction::Start(batch) => {
                    let row = self.leased[&batch.tickets[0]];
                    let (took, outcome) = (self.workload.call)(self.now.0, row.job);
                    self.history.calls.push(batch.attempt);
                    self.running.insert((self.now.0 + took, batch.id), (row, outcome));
                }
                QueueAction::Defer { ticket, failures, delay } => {
                    let row = self.release(ticket);
                    // The dispatcher rounds up too. It would skip a row that is due sooner, and this table would offer it again.
                    self.insert(Row { due: (self.now + delay).0 + 1, failures, ..row });
                    self.dispatcher.deferred(self.now, row.job.into(), delay);
                }
                QueueAction::GiveBack(tickets) => {
                    self.returning.extend(tickets);
                    if !self.workload.gives_back_late {
                        self.give_back();
                    }
                }
                QueueAction::Ack(tickets) => {
                    for ticket in tickets {
                        let row = self.release(ticket);
                        self.dispatcher.settled(self.describe(row));
                        self.dispatcher.finished(self.describe(row));
                        acked.push((ticket, Settlement::Done));
                    }
                }
                QueueAction::Probe => is_probing = true,
                QueueAction::Circuit { is_open } => self.dispatcher.set_circuit(self.now, is_open),
                _ => {}
            }
        }
        if is_probing {
            self.step(QueueEvent::Probed(true));
        }
        if !acked.is_empty() {
            self.step(QueueEvent::Acked(acked));
        }
    }
}
