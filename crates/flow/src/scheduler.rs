use std::collections::{BTreeMap, BTreeSet};

use super::contention::Sample;
use super::crash::MAX_ISOLATION;
use super::partition::Partition;
use super::pending::{Admission, Circuit, Commits, Saves};
use super::ready_queue::ReadyQueue;
use super::retry::Next;
use super::sizer::JobTimes;
use super::{
    Action, Config, Epoch, Event, JobId, JobReport, LaneStart, Millis, NextOffset, Offset, OrderKey, Outcome,
    ParkLimiter, ReassignReason, Snapshot, StopReason, SubLaneId, TopicPartition,
};

/// Schedules the jobs and offset commits of one Kafka client. `R` is the driver's handle to a record.
#[derive(Debug)]
pub struct LogScheduler<R> {
    pub(crate) config: Config,
    pub(crate) now: Millis,
    pub(crate) partitions: BTreeMap<TopicPartition, Partition<R>>,
    /// The running jobs, including those of closed epochs. Each holds a connection.
    pub(crate) jobs: BTreeMap<JobId, Running>,
    pub(crate) commits: Commits,
    pub(crate) saves: Saves,
    pub(crate) draining: BTreeSet<TopicPartition>,
    /// The partitions that start no more jobs, because a detached lane has resumed.
    pub(crate) resuming: BTreeSet<TopicPartition>,
    /// The partitions released in the current step.
    pub(crate) released: Vec<TopicPartition>,
    pub(crate) lifecycle: Lifecycle,
    /// The sub-lanes with a running job from any epoch.
    pub(crate) busy: BTreeSet<SubLaneId>,
    pub(crate) ready: ReadyQueue,
    pub(crate) waiting: BTreeSet<(Millis, SubLaneId)>,
    pub(crate) next_job: u64,
    /// The park limiters, keyed by topic and handler index and shared across partitions.
    breakers: BTreeMap<(u16, u16), ParkLimiter>,
    /// The circuit breakers, created on a handler's first failure.
    pub(crate) circuits: BTreeMap<(u16, u16), Circuit>,
    /// The batching state of each handler that has run.
    pub(crate) admissions: BTreeMap<(u16, u16), Admission>,
    bytes: usize,
    /// Whether the buffered records have reached the memory limit.
    short: bool,
    /// When crash isolation ends at the latest. Until then, only one job runs at a time.
    pub(crate) isolating_until: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    Running,
    Stopping,
    Finished,
}

#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) sub_lane: SubLaneId,
    pub(crate) epoch: Epoch,
    pub(crate) offsets: Vec<Offset>,
    pub(crate) watermark: NextOffset,
    pub(crate) started: Millis,
    pub(crate) attempt: u32,
}

impl<R: Clone> LogScheduler<R> {
    /// Creates a scheduler without partitions.
    #[must_use]
    pub fn new(config: Config) -> Self {
        Self {
            commits: Commits::default(),
            saves: Saves::default(),
            config,
            now: Millis(0),
            partitions: BTreeMap::new(),
            jobs: BTreeMap::new(),
            draining: BTreeSet::new(),
            resuming: BTreeSet::new(),
            released: Vec::new(),
            lifecycle: Lifecycle::Running,
            busy: BTreeSet::new(),
            ready: ReadyQueue::default(),
            waiting: BTreeSet::new(),
            next_job: 0,
            breakers: BTreeMap::new(),
            circuits: BTreeMap::new(),
            admissions: BTreeMap::new(),
            bytes: 0,
            short: false,
            isolating_until: Millis(0),
        }
    }

    /// Processes an event and appends the resulting actions. `now` is clamped so that time never goes backwards.
    pub fn step(&mut self, now: Millis, event: Event<R>, actions: &mut Vec<Action<R>>) {
        self.now = self.now.max(now);
        match event {
            Event::Assigned { tp, epoch, start, lanes } => self.assigned(tp, epoch, start, &lanes, actions),
            Event::Record { tp, epoch, offset, key, bytes, handle } => {
                if self.fetched(tp, epoch, offset, key, bytes, handle) {
                    self.watch_memory(actions);
                    self.regulate(tp, actions);
                }
            }
            Event::Position { tp, epoch, position } => self.idle(tp, epoch, position),
            Event::Finished { job, outcome, ending } => self.finished(job, outcome, ending, actions),
            Event::ProgressSaved { saved } => self.progress_saved(&saved, actions),
            Event::Committed { offsets, ok } => self.committed(&offsets, ok),
            Event::Paused { topic, handler, is_paused } => self.set_paused((topic, handler), is_paused),
            Event::Tick => {}
            Event::Revoke { tps } => self.revoke(tps, actions),
            Event::DrainDeadline { tps } => self.cut(&tps, actions),
            Event::Lost { tps } => self.lost(&tps, actions),
            Event::Drain => self.drain(actions),
        }
        self.reopen_resumed(actions);
        self.detach_paused(actions);
        self.update_modes(actions);
        self.admit_held();
        self.wake();
        self.dispatch(actions);
        self.save(actions);
        self.commit(actions);
        self.release(actions);
    }

    /// Returns when [`Event::Tick`] is due, unless another event arrives first.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Millis> {
        let retry = self.waiting.first().map(|&(at, ..)| at);
        let careful = (self.is_isolating() && !self.ready.is_empty()).then_some(self.isolating_until);
        [retry, careful, self.next_probe(), self.next_turn_deadline(), self.next_save(), self.next_commit()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns a snapshot of the scheduler's state.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            running: self.jobs.len(),
            bytes: self.bytes,
            circuit_open: self.paused_lanes(),
            stopping: self.lifecycle != Lifecycle::Running,
            partitions: self
                .partitions
                .values()
                .map(|partition| partition.snapshot(|lane| self.is_lane_paused(lane)))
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
        lanes: &[LaneStart],
        actions: &mut Vec<Action<R>>,
    ) {
        let known = self.partitions.get(&tp).is_some_and(|partition| partition.epoch >= epoch);
        if known || self.lifecycle != Lifecycle::Running {
            return;
        }
        self.close(tp, actions);
        if lanes.iter().any(|lane| lane.restarts.needs_isolation()) {
            self.isolating_until = self.now + MAX_ISOLATION;
        }
        let partition = Partition::new(tp, epoch, start, lanes);
        self.saves.touch(partition.lane_ids());
        self.commits.touch(tp);
        self.partitions.insert(tp, partition);
        self.end_isolation();
        self.schedule_rounds();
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
        let Some(partition) = self.open(tp, epoch) else { return false };
        let Some(asking) = partition.fetched(offset, key, bytes, handle) else { return false };
        self.bytes += bytes;
        for sub_lane in asking {
            self.want(sub_lane);
        }
        true
    }

    fn idle(&mut self, tp: TopicPartition, epoch: Epoch, position: NextOffset) {
        let Some(partition) = self.open(tp, epoch) else { return };
        partition.reached(position);
        let lanes = partition.lane_ids();
        self.saves.touch(lanes);
    }

    fn finished(&mut self, id: JobId, outcome: Outcome, ending: JobReport, actions: &mut Vec<Action<R>>) {
        let Some(job) = self.jobs.remove(&id) else { return };
        let Running { sub_lane, epoch, mut offsets, watermark, started, attempt } = job;
        let postponed = offsets.split_off(offsets.len().saturating_sub(ending.postponed));
        let watermark = postponed.first().map_or(watermark, |first| watermark.min(NextOffset(first.0)));
        let took = JobTimes { all: Millis(self.now.0.saturating_sub(started.0)), handlers: ending.handlers };
        let lane = sub_lane.lane;
        let offset = offsets.get(ending.culprit.unwrap_or(0)).copied().unwrap_or(Offset(watermark.0));
        self.busy.remove(&sub_lane);
        self.readmit(lane);
        self.admission(lane).leaves_state |= ending.left_state;
        self.admission(lane).uses_snapshot |= ending.uses_snapshot;
        let current = self.partitions.get_mut(&lane.tp).filter(|partition| partition.epoch == epoch);

        let stop = match outcome {
            Outcome::TransactionEnded => Some(StopReason::TransactionEnded { lane, offset }),
            Outcome::Misconfigured => Some(StopReason::Misconfigured { lane, offset }),
            _ => None,
        };
        if let Some(reason) = stop {
            if let Some(state) = current.and_then(|partition| partition.lane(lane)) {
                state.halt(sub_lane.number);
            }
            // A drain that is already in progress waits for this lane's progress to be saved.
            self.saves.touch([lane]);
            self.commits.touch(lane.tp);
            return self.stop(reason, actions);
        }
        let Some(partition) = current else { return self.queue(sub_lane) };
        match outcome {
            Outcome::WentBack => return self.reassign(lane.tp, ReassignReason::WentBack, actions),
            Outcome::Superseded => return self.reassign(lane.tp, ReassignReason::Superseded, actions),
            Outcome::Done | Outcome::Skipped => {
                let acknowledged = (outcome == Outcome::Done).then_some(watermark);
                let limit = partition.lane(lane).and_then(|state| state.park_limit);
                let pauses = partition.lane(lane).is_some_and(|state| state.pauses_at_limit);
                let freed = partition.finished(sub_lane, &offsets, took, ending, acknowledged);
                self.end_isolation();
                self.free(freed, actions);
                self.regulate(lane.tp, actions);
                let (committed, has_backlog) = (offsets.len() as u64, self.want(sub_lane));
                self.observe(
                    lane,
                    Sample { committed, took, has_backlog, saw_fallback: ending.saw_fallback },
                );
                self.applied(lane, ending, attempt > 1, actions);
                // The few records that an open breaker releases must not end the worker in a long outage.
                let limit = limit.filter(|_| attempt == 1 || !self.is_circuit_open(lane));
                let tried = offsets.len().saturating_sub(ending.waiting);
                let breaker = self.breakers.entry(lane.handler_id()).or_default();
                let trips =
                    limit.is_some_and(|limit| breaker.trips(tried, ending.towards_park_limit(pauses), limit));
                if trips && pauses {
                    self.set_paused(lane.handler_id(), true);
                    actions.push(Action::ParkLimitReached { lane });
                } else if trips {
                    self.saves.touch([lane]);
                    self.commits.touch(lane.tp);
                    return self.stop(StopReason::TooManyParked { lane, offset }, actions);
                }
            }
            _ => self.failed(sub_lane, id, &offsets, outcome, ending, actions),
        }
        if ending.conflict {
            self.observe(lane, Sample { committed: 0, took, has_backlog: true, saw_fallback: false });
        }
        self.saves.touch([lane]);
        self.commits.touch(lane.tp);
    }

    fn failed(
        &mut self,
        sub_lane: SubLaneId,
        job: JobId,
        offsets: &[Offset],
        outcome: Outcome,
        ending: JobReport,
        actions: &mut Vec<Action<R>>,
    ) {
        let (seed, now) = (self.config.seed, self.now);
        let SubLaneId { lane, number } = sub_lane;
        let Some(partition) = self.partitions.get_mut(&lane.tp) else { return };
        let open = partition.is_open();
        let Some(state) = partition.lane(lane) else { return };
        let is_held = if let (Outcome::Failed, [offset], Some((attempt, attempts))) =
            (outcome, offsets, state.guarded_attempt(number).filter(|_| !ending.is_data_error))
        {
            self.circuits.entry(lane.handler_id()).or_default().breaker.failed(
                now,
                (lane, *offset),
                attempt,
                attempts,
            )
        } else {
            false
        };
        let next = if is_held {
            state.hold(number, ending)
        } else {
            state.failed(number, offsets, outcome, ending, seed, job)
        };
        let delay = match next {
            Next::Probe => {
                if open {
                    state.wait_until(number, now, Millis(u64::MAX));
                    self.circuits.entry(lane.handler_id()).or_default().held.push_back(sub_lane);
                }
                return;
            }
            Next::After(delay) => delay,
            Next::Stop => {
                state.halt(number);
                self.saves.touch([lane]);
                self.commits.touch(lane.tp);
                let offset = offsets.first().copied().unwrap_or(Offset(0));
                return self.stop(StopReason::GivenUp { lane, offset }, actions);
            }
        };
        if !open {
            return;
        }
        if delay == Millis(0) {
            self.want(sub_lane);
        } else {
            state.wait_until(number, now, now + delay);
            self.waiting.insert((now + delay, sub_lane));
        }
    }

    /// Subtracts dropped records from the memory in use.
    pub(crate) fn free(&mut self, bytes: usize, actions: &mut Vec<Action<R>>) {
        self.bytes -= bytes;
        self.watch_memory(actions);
    }

    /// Pauses or resumes partitions when memory pressure begins or ends.
    fn watch_memory(&mut self, actions: &mut Vec<Action<R>>) {
        let Config { bytes_high, bytes_low, .. } = self.config;
        let short = if self.short { self.bytes > bytes_low } else { self.bytes >= bytes_high };
        if short != self.short {
            self.short = short;
            let partitions = self.partitions.values_mut();
            actions.extend(partitions.filter_map(|partition| partition.regulate(&self.config, short)));
        }
    }

    /// Pauses or resumes one partition.
    pub(crate) fn regulate(&mut self, tp: TopicPartition, actions: &mut Vec<Action<R>>) {
        let partition = self.partitions.get_mut(&tp);
        actions.extend(partition.and_then(|partition| partition.regulate(&self.config, self.short)));
    }
}
