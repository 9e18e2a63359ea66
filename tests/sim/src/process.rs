use std::collections::{BTreeMap, VecDeque};

use handstamp_flow::{
    Action, BatchEntry, BatchId, BatchPart, BatchRecord, BatchReport, Epoch, Event, Fingerprint, HoldRule,
    Intent, LogBatch, LogScheduler, Millis, NextOffset, Offset, Order, Outcome, Place, Prospect, Save,
    SourceOrder, TopicPartition, TransactionMachine, TransactionTask,
};

use super::database::TransactionId;
use super::kafka::{Commit, Kind, Record};
use super::knobs::{Handlers, Knobs};
use super::state::{ProcessId, Tracked};
use super::waits::LogWaits;

/// A worker process: a scheduler, and a driver that executes its actions with arbitrary delays.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) id: ProcessId,
    pub(super) scheduler: LogScheduler<Record>,
    pub(super) waits: LogWaits,
    pub(super) alive: bool,
    pub(super) frozen_until: Millis,
    /// Whether the coordinator considers it a group member.
    pub(super) member: bool,
    pub(super) assignments: BTreeMap<TopicPartition, Assignment>,
    /// The queue from the poll thread to the scheduler.
    pub(super) events: VecDeque<Event<Record>>,
    pub(super) batches: BTreeMap<BatchId, Run>,
    /// Finished batches that have not been reported to the scheduler yet.
    pub(super) outcomes: Vec<(BatchId, Outcome, BatchReport)>,
    pub(super) commit: Option<Vec<(TopicPartition, Epoch, NextOffset)>>,
    pub(super) save: Option<Vec<Save>>,
    pub(super) finished: bool,
    epochs: u64,
    /// The identity of each progress row at the time of assignment.
    pub(super) rows: BTreeMap<(TopicPartition, Epoch), Tracked>,
}

/// The poll thread's state for a partition.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) epoch: Epoch,
    pub(super) stage: Stage,
    pub(super) position: i64,
    /// The last position reported to the scheduler after an empty poll.
    pub(super) reported_position: Option<i64>,
    pub(super) paused: bool,
    /// Set during a revocation, while the poll thread waits for [`Action::Released`].
    pub(super) revocation: Option<Revocation>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Revocation {
    pub(super) deadline: Millis,
    pub(super) is_overdue: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Unresolved,
    /// Kafka's offset has been read, the rows have not.
    OffsetRead(Option<NextOffset>),
    Fetching,
}

/// A running batch and its transaction.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) batch: LogBatch<Record>,
    /// The batch's records, each with the index of its part.
    pub(super) records: Vec<(usize, BatchRecord<Record>)>,
    pub(super) machine: TransactionMachine,
    pub(super) begun: Millis,
    pub(super) transaction: Option<TransactionId>,
    /// The remaining steps of the current handler call.
    pub(super) work_left: Option<u64>,
    pub(super) cancelled: bool,
    /// Whether the batch's crash marker has been written.
    pub(super) has_crash_marker: bool,
    /// Whether it gave up waiting for an application row or the serial lock.
    pub(super) conflict: bool,
}

impl Run {
    /// Returns the lane and offset of the first record.
    pub(super) fn first(&self) -> (TopicPartition, Offset) {
        (self.batch.parts[0].tp, self.records[0].1.offset)
    }

    fn new(batch: LogBatch<Record>, knobs: &Knobs, begun: Millis) -> Self {
        let records: Vec<_> = batch.records().map(|(part, record)| (part, *record)).collect();
        let first =
            |is_like: &dyn Fn(&Record) -> bool| records.iter().position(|(_, other)| is_like(&other.handle));
        let entries = records.iter().map(|&(part, BatchRecord { offset, handle })| BatchEntry {
            intent: intent(handle.kind, batch.task),
            place: Some(Place { part, offset, acknowledged: batch.parts[part].acknowledged }),
            key: first(&|other| other.id == handle.id).filter(|_| is_keyed(handle.kind)),
            order: ordered(knobs.order, handle.key).and_then(|key| first(&|other| other.key == Some(key))),
            fingerprint: is_keyed(handle.kind).then_some(Fingerprint::new(handle.payload, None)),
            version: None,
        });
        let entries = entries.collect();
        let machine = match knobs.handlers {
            Handlers::Each => TransactionMachine::new(entries),
            Handlers::Together => TransactionMachine::together(entries),
            Handlers::Recording => TransactionMachine::new(entries).recorded(),
        };
        let rule = HoldRule::of(knobs.order, false, SourceOrder { has_key: true, is_kept: true });
        let prospect =
            |kind| if matches!(kind, Kind::Keyless) { Prospect::Hopeless } else { Prospect::Replay };
        let machine =
            machine.holding(records.iter().map(|(_, record)| (rule, prospect(record.handle.kind))).collect());
        Self {
            batch,
            records,
            machine,
            begun,
            transaction: None,
            work_left: None,
            cancelled: false,
            has_crash_marker: false,
            conflict: false,
        }
    }
}

/// Returns the Kafka key if records are ordered by key.
pub(super) fn ordered(order: Order, key: Option<u64>) -> Option<u64> {
    key.filter(|_| order != Order::None)
}

/// Simulates decoding a record.
pub(super) fn intent(kind: Kind, task: TransactionTask) -> Intent {
    match (kind, task) {
        (Kind::Tombstone, _) => Intent::Skip,
        (Kind::KeptTombstone | Kind::Keyless | Kind::Garbled, _) | (_, TransactionTask::Park) => Intent::Park,
        (_, TransactionTask::Apply) => Intent::Apply,
    }
}

/// Returns whether a key can be read from a record.
pub(super) fn is_keyed(kind: Kind) -> bool {
    !matches!(kind, Kind::Tombstone | Kind::KeptTombstone | Kind::Keyless)
}

impl Process {
    pub(super) fn new(knobs: &Knobs, id: ProcessId) -> Self {
        Self {
            id,
            scheduler: LogScheduler::new(knobs.config.clone()),
            waits: LogWaits::new(),
            alive: true,
            frozen_until: Millis(0),
            member: true,
            assignments: BTreeMap::new(),
            events: VecDeque::new(),
            batches: BTreeMap::new(),
            outcomes: Vec::new(),
            commit: None,
            save: None,
            finished: false,
            epochs: 0,
            rows: BTreeMap::new(),
        }
    }

    pub(super) fn is_running(&self, now: Millis) -> bool {
        self.alive && self.frozen_until <= now
    }

    /// Returns whether the poll thread is blocked in a rebalance callback.
    pub(super) fn is_rebalancing(&self) -> bool {
        self.assignments.values().any(|assignment| assignment.revocation.is_some())
    }

    pub(super) fn commit_of(&self, tp: TopicPartition, epoch: Epoch, next: NextOffset) -> Commit {
        let tracked = self.tracked(tp, epoch);
        Commit { tp, next, topic: tracked.map(|tracked| tracked.topic) }
    }

    /// Returns the identity of the progress row that a lane writes in an epoch.
    pub(super) fn tracked(&self, tp: TopicPartition, epoch: Epoch) -> Option<Tracked> {
        self.rows.get(&(tp, epoch)).copied()
    }

    /// Returns whether a batch of the same sub-lane runs.
    pub(super) fn runs_sub_lane_of(&self, part: &BatchPart<Record>) -> bool {
        let mut running = self.batches.values().flat_map(|run| &run.batch.parts);
        let is_served = |number: &u16| *number == part.sub_lane || part.joined.contains(number);
        running
            .any(|other| other.tp == part.tp && other.joined.iter().chain([&other.sub_lane]).any(is_served))
    }

    /// Opens a new epoch, and begins resolving the partition's start offset.
    pub(super) fn assign(&mut self, tp: TopicPartition) {
        self.epochs += 1;
        let assignment = Assignment {
            epoch: Epoch(self.epochs),
            stage: Stage::Unresolved,
            position: 0,
            reported_position: None,
            paused: false,
            revocation: None,
        };
        self.assignments.insert(tp, assignment);
    }

    /// Executes local actions and queues those that need I/O. Returns the released partitions.
    pub(super) fn perform(
        &mut self,
        actions: Vec<Action<Record>>,
        knobs: &Knobs,
        now: Millis,
    ) -> Vec<TopicPartition> {
        let mut released = Vec::new();
        for action in actions {
            match action {
                Action::Start(batch) => {
                    self.batches.insert(batch.id, Run::new(batch, knobs, now));
                }
                Action::Cancel { batch } => {
                    if let Some(run) = self.batches.get_mut(&batch) {
                        run.cancelled = true;
                    }
                }
                Action::SaveProgress(saves) => self.save = Some(saves),
                Action::Commit(offsets) => self.commit = Some(offsets),
                Action::Pause { tp, epoch } => self.pause(tp, epoch, true),
                Action::Resume { tp, epoch } => self.pause(tp, epoch, false),
                Action::Reassign { tp, epoch, .. } => {
                    let current = self.assignments.get(&tp).filter(|assignment| assignment.epoch == epoch);
                    if current.is_some_and(|assignment| assignment.revocation.is_none()) {
                        self.assign(tp);
                    }
                }
                Action::Released { tps } => released.extend(tps),
                Action::Stop { .. } | Action::BatchMode { .. } => {}
                Action::RetryParked { .. } | Action::Slowed { .. } => {
                    unreachable!("these handlers have no circuit breaker or park limit")
                }
                Action::Finished => self.finished = true,
            }
        }
        for tp in &released {
            self.assignments.remove(tp);
        }
        released
    }

    fn pause(&mut self, tp: TopicPartition, epoch: Epoch, paused: bool) {
        if let Some(assignment) = self.assignments.get_mut(&tp).filter(|assignment| assignment.epoch == epoch)
        {
            assignment.paused = paused;
        }
    }
}
