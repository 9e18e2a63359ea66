use std::collections::BTreeMap;

use super::lane::{Lane, LaneBatch};
use super::sub_lane::BatchLimits;
use crate::handler::verdict::CommittedBatch;
use crate::{
    Action, BatchId, BatchPart, BatchRecord, Config, Coordination, Epoch, LaneId, LaneStart, LogBatch,
    NextOffset, Offset, OrderKey, PartitionSnapshot, SubLaneId, TopicPartition,
};

/// The maximum number of failed offset commits during a drain, while the rest of the group waits.
const DRAIN_COMMITS: u32 = 3;

/// One assignment of one partition.
#[derive(Debug)]
pub(crate) struct Partition<R> {
    pub(crate) tp: TopicPartition,
    pub(crate) epoch: Epoch,
    phase: Phase,
    pub(crate) paused: bool,
    lanes: Vec<Lane>,
    committed: Option<NextOffset>,
    buffered: BTreeMap<Offset, BufferedRecord<R>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// Accepts no records and starts no batches. `is_overdue` is set once the drain deadline has passed.
    Draining {
        commits_left: u32,
        is_overdue: bool,
    },
}

/// A record in memory, until all handlers are done with it.
#[derive(Debug)]
struct BufferedRecord<R> {
    key: Option<OrderKey>,
    bytes: usize,
    handle: R,
    handlers_left: usize,
}

impl<R> Partition<R> {
    pub(crate) fn new(
        tp: TopicPartition,
        epoch: Epoch,
        start: Option<NextOffset>,
        lanes: &[LaneStart],
    ) -> Self {
        Self {
            tp,
            epoch,
            lanes: lanes.iter().map(|lane| Lane::new(start, lane)).collect(),
            phase: Phase::Open,
            paused: false,
            committed: None,
            buffered: BTreeMap::new(),
        }
    }

    pub(crate) fn lane(&mut self, lane: LaneId) -> Option<&mut Lane> {
        self.lanes.get_mut(usize::from(lane.handler))
    }

    pub(crate) fn lane_ref(&self, lane: LaneId) -> Option<&Lane> {
        self.lanes.get(usize::from(lane.handler))
    }

    pub(crate) fn lanes_mut(&mut self) -> impl Iterator<Item = (LaneId, &mut Lane)> {
        self.lane_ids().zip(&mut self.lanes)
    }

    pub(crate) fn lanes(&self) -> impl Iterator<Item = (LaneId, &Lane)> {
        self.lane_ids().zip(&self.lanes)
    }

    pub(crate) fn lane_ids(&self) -> impl Iterator<Item = LaneId> + use<R> {
        let tp = self.tp;
        (0..u16::MAX).take(self.lanes.len()).map(move |handler| LaneId { tp, handler })
    }

    pub(crate) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    /// Buffers a record, and returns the sub-lanes to schedule. `None` if it is already buffered or processed.
    pub(crate) fn fetched(
        &mut self,
        offset: Offset,
        key: Option<OrderKey>,
        bytes: usize,
        handle: R,
    ) -> Option<Vec<SubLaneId>> {
        if self.attached().all(|lane| lane.has_passed(offset)) {
            return None;
        }
        self.buffered
            .insert(offset, BufferedRecord { key, bytes, handle, handlers_left: self.attached().count() });
        let runnable =
            self.lanes_mut().filter(|(_, state)| !state.is_detached).filter_map(|(lane, state)| {
                let number = state.fetched(offset, key)?;
                Some(SubLaneId { lane, number })
            });
        Some(runnable.collect())
    }

    /// Returns the lanes with an upcoming record that is suspected of crashing the process.
    pub(crate) fn suspects(&self) -> impl Iterator<Item = LaneId> {
        self.lanes().filter(|(_, lane)| self.is_open() && lane.needs_isolation()).map(|(id, _)| id)
    }

    /// Returns whether the record that a sub-lane runs next is no larger than this.
    pub(crate) fn fits(&self, SubLaneId { lane, number }: SubLaneId, bytes: usize) -> bool {
        let head = self.lane_ref(lane).and_then(|lane| self.buffered.get(&lane.head(number)?));
        head.is_some_and(|buffered| buffered.bytes <= bytes)
    }

    /// Starts the next batch of a ready sub-lane, and subtracts its bytes from `limits`.
    pub(crate) fn start(
        &mut self,
        sub_lane: SubLaneId,
        joined: Vec<u16>,
        id: BatchId,
        limits: &mut BatchLimits,
        coordination: Coordination,
    ) -> Option<LogBatch<R>>
    where
        R: Clone,
    {
        let SubLaneId { lane, number } = sub_lane;
        let epoch = self.epoch;
        let state = self.lanes.get_mut(usize::from(lane.handler))?;
        let buffered = &self.buffered;
        let bytes = |offset| buffered.get(&offset).map_or(usize::MAX, |buffered| buffered.bytes);
        let LaneBatch { records: next, watermark, acknowledged, ahead } =
            state.start(number, &joined, id, bytes, *limits)?;
        limits.bytes =
            next.offsets.iter().fold(limits.bytes, |left, offset| left.saturating_sub(bytes(*offset)));
        let records = next.offsets.iter().filter_map(|&offset| {
            let handle = buffered.get(&offset)?.handle.clone();
            Some(BatchRecord { offset, handle })
        });
        let part = BatchPart {
            lane,
            sub_lane: number,
            joined,
            epoch,
            records: records.collect(),
            watermark,
            acknowledged,
            ahead,
        };
        Some(LogBatch {
            id,
            parts: vec![part],
            attempt: next.attempt,
            task: next.task,
            crash_marker: next.crash_marker,
            coordination,
        })
    }

    /// Marks records as processed by one handler, and returns the number of bytes freed.
    pub(crate) fn finished(
        &mut self,
        SubLaneId { lane, number }: SubLaneId,
        offsets: &[Offset],
        committed: CommittedBatch,
        acknowledged: Option<NextOffset>,
    ) -> usize {
        if let Some(state) = self.lane(lane) {
            state.finished(number, offsets, committed, acknowledged);
            if state.is_detached {
                return 0;
            }
        }
        offsets.iter().map(|offset| self.release_record(*offset)).sum()
    }

    /// See [`Lane::set_aside`].
    pub(crate) fn set_aside(&mut self, SubLaneId { lane, number }: SubLaneId) -> Option<SubLaneId> {
        let state = self.lanes.get_mut(usize::from(lane.handler))?;
        let number = state.set_aside(number, |offset| self.buffered.get(&offset)?.key)?;
        Some(SubLaneId { lane, number })
    }

    /// Detaches a lane, and returns the number of bytes freed.
    pub(crate) fn detach(&mut self, lane: LaneId) -> usize {
        let unfinished = self.lane(lane).map(Lane::detach).unwrap_or_default();
        unfinished.into_iter().map(|offset| self.release_record(offset)).sum()
    }

    fn attached(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().filter(|lane| !lane.is_detached)
    }

    fn release_record(&mut self, offset: Offset) -> usize {
        let Some(buffered) = self.buffered.get_mut(&offset) else { return 0 };
        buffered.handlers_left -= 1;
        if buffered.handlers_left > 0 {
            return 0;
        }
        self.buffered.remove(&offset).map_or(0, |buffered| buffered.bytes)
    }

    /// Advances the fetch position. Every record before it must have been passed to `fetched`.
    pub(crate) fn reached(&mut self, position: NextOffset) {
        for lane in self.lanes.iter_mut().filter(|lane| !lane.is_detached) {
            lane.reached(position);
        }
    }

    /// Pauses or resumes fetching. `is_memory_full` means that the scheduler has reached its memory limit.
    pub(crate) fn apply_backpressure(&mut self, config: &Config, is_memory_full: bool) -> Option<Action<R>> {
        let Self { tp, epoch, .. } = *self;
        let records = self.buffered.len();
        let threshold = if self.paused { config.records_low + 1 } else { config.records_high };
        let pause =
            records >= threshold || (is_memory_full && records > 0) || self.attached().next().is_none();
        if pause == self.paused || !self.is_open() {
            return None;
        }
        self.paused = pause;
        Some(if pause { Action::Pause { tp, epoch } } else { Action::Resume { tp, epoch } })
    }

    /// Stops accepting records and starting batches, and returns the number of bytes freed.
    ///
    /// Only the payloads are dropped. Lanes keep their unfinished offsets, or their watermarks would skip them.
    pub(crate) fn drain(&mut self) -> usize {
        self.phase = Phase::Draining { commits_left: DRAIN_COMMITS, is_overdue: false };
        for lane in &mut self.lanes {
            lane.retire();
        }
        self.drop_payloads()
    }

    /// Drops the payloads, and returns the number of bytes freed.
    pub(crate) fn drop_payloads(&mut self) -> usize {
        std::mem::take(&mut self.buffered).into_values().map(|buffered| buffered.bytes).sum()
    }

    /// Marks the drain as timed out. Returns `false` if there is no drain or it has already timed out.
    pub(crate) fn time_out_drain(&mut self) -> bool {
        let Phase::Draining { commits_left, is_overdue: false } = self.phase else { return false };
        self.phase = Phase::Draining { commits_left: commits_left.min(1), is_overdue: true };
        true
    }

    pub(crate) fn is_drain_overdue(&self) -> bool {
        matches!(self.phase, Phase::Draining { is_overdue: true, .. })
    }

    /// Records the result of an offset commit.
    pub(crate) fn committed(&mut self, next: NextOffset, ok: bool) {
        if ok {
            self.committed = Some(next);
        } else if let Phase::Draining { commits_left, .. } = &mut self.phase {
            *commits_left = commits_left.saturating_sub(1);
        }
    }

    /// Returns the offset to commit, even if it is unchanged.
    pub(crate) fn commit(&self) -> Option<(TopicPartition, Epoch, NextOffset)> {
        let allowed = !matches!(self.phase, Phase::Draining { commits_left: 0, .. });
        self.durable().filter(|_| allowed).map(|durable| (self.tp, self.epoch, durable))
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = BatchId> {
        self.lanes.iter().flat_map(Lane::running)
    }

    /// Returns the offset that is safe to commit to Kafka: the minimum over all lanes.
    /// This is invariant 4 of the offset rule in `log/mod.rs`.
    pub(crate) fn durable(&self) -> Option<NextOffset> {
        self.lanes.iter().map(Lane::durable).min().flatten()
    }

    /// Returns whether the durable offset has changed and a commit is still allowed.
    pub(crate) fn needs_commit(&self) -> bool {
        self.commit().is_some_and(|(.., durable)| self.committed != Some(durable))
    }

    pub(crate) fn snapshot(&self, is_paused: impl Fn(LaneId) -> bool) -> PartitionSnapshot {
        PartitionSnapshot {
            tp: self.tp,
            epoch: self.epoch,
            records: self.buffered.len(),
            paused: self.paused,
            draining: !self.is_open(),
            durable: self.durable(),
            committed: self.committed,
            lanes: self.lanes().map(|(id, lane)| lane.snapshot(is_paused(id) || lane.is_detached)).collect(),
        }
    }
}
