//! The log scheduler's state and entry points. Each submodule implements one part of a step.

mod admission;
mod announce;
mod commit;
mod dispatch;
mod drain;
mod finish;
mod linger;
mod pause;
mod pending;
mod ready_queue;
mod running;
mod save;
mod sharing;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::pending::{Commits, Saves, TopicHandler};
use self::ready_queue::ReadyQueue;
use self::running::Running;
use super::partition::Partition;
use crate::handler::chains::Chains;
use crate::handler::crash::MAX_ISOLATION;
use crate::handler::retry_slots::RetrySlots;
use crate::{
    Action, BatchId, Config, Epoch, Event, LaneStart, Millis, NextOffset, Offset, OrderKey, Snapshot,
    SubLaneId, TopicPartition,
};

/// Schedules the batches and offset commits of one Kafka client. `R` is the driver's handle to a record.
#[derive(Debug)]
pub struct LogScheduler<R> {
    pub(crate) config: Config,
    pub(crate) now: Millis,
    pub(crate) partitions: BTreeMap<TopicPartition, Partition<R>>,
    /// The running batches, including those of closed epochs. Each holds a connection.
    pub(crate) batches: BTreeMap<BatchId, Running>,
    pub(crate) commits: Commits,
    pub(crate) saves: Saves,
    pub(crate) draining: BTreeSet<TopicPartition>,
    /// The partitions that start no more batches, because they were detached and their handler has resumed.
    pub(crate) resuming: BTreeSet<TopicPartition>,
    /// The partitions released in the current step.
    pub(crate) released: Vec<TopicPartition>,
    pub(crate) lifecycle: Lifecycle,
    /// The sub-lanes with a running batch from any epoch.
    pub(crate) busy: BTreeSet<SubLaneId>,
    pub(crate) ready: ReadyQueue,
    /// The ready sub-lanes that wait for one of `retry_slots`, oldest first.
    pub(crate) retries: VecDeque<SubLaneId>,
    pub(crate) retry_slots: RetrySlots,
    pub(crate) waiting: BTreeSet<(Millis, SubLaneId)>,
    pub(crate) next_batch: u64,
    pub(crate) chains: Chains<SubLaneId>,
    /// The handlers that have run or were paused, by topic.
    pub(crate) handlers: BTreeMap<u16, TopicHandler>,
    bytes: usize,
    /// Whether the buffered records have reached the memory limit.
    is_memory_full: bool,
    /// When crash isolation ends at the latest. Until then, only one batch runs at a time.
    pub(crate) isolating_until: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    Running,
    Stopping,
    Finished,
}

impl<R: Clone> LogScheduler<R> {
    /// Creates a scheduler without partitions.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            commits: Commits::default(),
            saves: Saves::default(),
            retries: VecDeque::new(),
            retry_slots: RetrySlots::new(config.max_running),
            config,
            now: Millis(0),
            partitions: BTreeMap::new(),
            batches: BTreeMap::new(),
            draining: BTreeSet::new(),
            resuming: BTreeSet::new(),
            released: Vec::new(),
            lifecycle: Lifecycle::Running,
            busy: BTreeSet::new(),
            ready: ReadyQueue::default(),
            waiting: BTreeSet::new(),
            next_batch: 0,
            chains: Chains::new(),
            handlers: BTreeMap::new(),
            bytes: 0,
            is_memory_full: false,
            isolating_until: Millis(0),
        }
    }

    /// Processes an event and appends the resulting actions. `now` is clamped so that time never goes backwards.
    pub fn step(&mut self, now: Millis, event: Event<R>, actions: &mut Vec<Action<R>>) {
        self.step_all(now, [event], actions);
    }

    /// Processes events that arrived together, and only then starts batches, so that the records of a fetch run together.
    pub fn step_all(
        &mut self,
        now: Millis,
        events: impl IntoIterator<Item = Event<R>>,
        actions: &mut Vec<Action<R>>,
    ) {
        self.now = self.now.max(now);
        for event in events {
            self.apply(event, actions);
        }
        self.reopen_resumed(actions);
        self.detach_paused(actions);
        self.tick_handlers(actions);
        self.cancel_slow_shared(actions);
        self.wake();
        self.dispatch(actions);
        self.chains.dispatched();
        self.save(actions);
        self.commit(actions);
        self.release(actions);
    }

    fn apply(&mut self, event: Event<R>, actions: &mut Vec<Action<R>>) {
        match event {
            Event::Assigned { tp, epoch, start, lane } => self.assigned(tp, epoch, start, &lane, actions),
            Event::Record { tp, epoch, offset, key, bytes, handle } => {
                if self.fetched(tp, epoch, offset, key, bytes, handle) {
                    self.watch_memory(actions);
                    self.apply_backpressure(tp, actions);
                }
            }
            Event::Position { tp, epoch, position } => self.idle(tp, epoch, position),
            Event::Finished { batch, outcome, report } => self.finished(batch, outcome, report, actions),
            Event::ProgressSaved { saved } => self.progress_saved(&saved, actions),
            Event::Committed { offsets, ok } => self.committed(&offsets, ok),
            Event::Paused { topic, is_paused } => self.set_paused(topic, is_paused),
            Event::Slowed { topic, is_slowed } => {
                self.handler(topic).policy.set_slowed(is_slowed);
                self.readmit(topic);
            }
            Event::Tick => {}
            Event::Revoke { tps } => self.revoke(tps, actions),
            Event::DrainDeadline { tps } => self.time_out_drain(&tps, actions),
            Event::Lost { tps } => self.lost(&tps, actions),
            Event::Drain => self.drain(actions),
        }
    }

    /// Returns when [`Event::Tick`] is due, unless another event arrives first.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Millis> {
        let retry = self.waiting.first().map(|&(at, ..)| at);
        let has_ready = !self.ready.is_empty() || !self.retries.is_empty();
        let isolation_end =
            (self.is_isolating() && has_ready).then(|| self.probation_end().unwrap_or(self.isolating_until));
        let retry_slot = self.retry_slots.next_wakeup(self.now).filter(|_| !self.retries.is_empty());
        [retry, retry_slot, isolation_end, self.next_shared_deadline(), self.next_save(), self.next_commit()]
            .into_iter()
            .chain(self.handlers.values().map(|handler| handler.policy.next_wakeup()))
            .flatten()
            .chain(self.lingering_handlers().into_values())
            .min()
    }

    /// Returns a snapshot of the scheduler's state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            running: self.batches.len(),
            bytes: self.bytes,
            circuit_open: self.circuit_open_partitions(),
            stopping: self.lifecycle != Lifecycle::Running,
            partitions: self
                .partitions
                .values()
                .map(|partition| partition.snapshot(self.is_held_back(partition.tp)))
                .collect(),
        }
    }

    /// Returns whether the scheduler wants a partition not to fetch.
    #[must_use]
    pub fn is_paused(&self, tp: TopicPartition) -> bool {
        self.partitions.get(&tp).is_none_or(|partition| partition.paused || !partition.is_open())
    }

    /// Returns the partition if `epoch` is current and it is not draining.
    fn open(&mut self, tp: TopicPartition, epoch: Epoch) -> Option<&mut Partition<R>> {
        self.partitions.get_mut(&tp).filter(|partition| partition.epoch == epoch && partition.is_open())
    }

    fn assigned(
        &mut self,
        tp: TopicPartition,
        epoch: Epoch,
        start: Option<NextOffset>,
        lane: &LaneStart,
        actions: &mut Vec<Action<R>>,
    ) {
        let known = self.partitions.get(&tp).is_some_and(|partition| partition.epoch >= epoch);
        if known || self.lifecycle != Lifecycle::Running {
            return;
        }
        self.close(tp, actions);
        if lane.restarts.needs_isolation() {
            self.isolating_until = self.now + MAX_ISOLATION;
        }
        self.saves.touch(tp);
        self.commits.touch(tp);
        self.partitions.insert(tp, Partition::new(tp, epoch, start, lane));
        self.end_isolation();
        self.start_timers();
    }

    /// Buffers a record, and returns whether it was accepted as new.
    fn fetched(
        &mut self,
        tp: TopicPartition,
        epoch: Epoch,
        offset: Offset,
        key: Option<OrderKey>,
        bytes: usize,
        handle: R,
    ) -> bool {
        let Some(partition) = self.open(tp, epoch).filter(|partition| partition.wants(offset)) else {
            return false;
        };
        if let Some(number) = partition.fetched(offset, key, bytes, handle) {
            self.schedule(SubLaneId { tp, number });
        }
        self.bytes += bytes;
        true
    }

    fn idle(&mut self, tp: TopicPartition, epoch: Epoch, position: NextOffset) {
        let Some(partition) = self.open(tp, epoch) else { return };
        partition.reached(position);
        self.saves.touch(tp);
    }

    /// Subtracts dropped records from the memory in use.
    pub(crate) fn free(&mut self, bytes: usize, actions: &mut Vec<Action<R>>) {
        self.bytes -= bytes;
        self.watch_memory(actions);
    }

    /// Pauses or resumes partitions when memory pressure begins or ends.
    fn watch_memory(&mut self, actions: &mut Vec<Action<R>>) {
        let Config { bytes_high, bytes_low, .. } = self.config;
        let is_memory_full =
            if self.is_memory_full { self.bytes > bytes_low } else { self.bytes >= bytes_high };
        if is_memory_full != self.is_memory_full {
            self.is_memory_full = is_memory_full;
            let partitions = self.partitions.values_mut();
            actions.extend(
                partitions.filter_map(|partition| partition.apply_backpressure(&self.config, is_memory_full)),
            );
        }
    }

    /// Pauses or resumes one partition.
    pub(crate) fn apply_backpressure(&mut self, tp: TopicPartition, actions: &mut Vec<Action<R>>) {
        let partition = self.partitions.get_mut(&tp);
        actions.extend(
            partition.and_then(|partition| partition.apply_backpressure(&self.config, self.is_memory_full)),
        );
    }
}
