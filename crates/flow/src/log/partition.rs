use std::collections::BTreeMap;

use super::lane::{Lane, LaneBatch};
use super::sub_lane::BatchLimits;
use crate::handler::verdict::CommittedBatch;
use crate::{
    Action, BatchId, BatchPart, BatchRecord, Config, Coordination, Epoch, LaneStart, LogBatch, NextOffset,
    Offset, OrderKey, PartitionSnapshot, TopicPartition,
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
    pub(crate) lane: Lane,
    /// Whether it takes no more records in this epoch, because its handler is paused.
    pub(crate) is_detached: bool,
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

/// A record in memory, until it is processed.
#[derive(Debug)]
struct BufferedRecord<R> {
    key: Option<OrderKey>,
    bytes: usize,
    handle: R,
}

impl<R> Partition<R> {
    pub(crate) fn new(tp: TopicPartition, epoch: Epoch, start: Option<NextOffset>, lane: &LaneStart) -> Self {
        Self {
            tp,
            epoch,
            lane: Lane::new(start, lane),
            is_detached: false,
            phase: Phase::Open,
            paused: false,
            committed: None,
            buffered: BTreeMap::new(),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    /// Returns whether a fetched record is neither buffered nor processed.
    pub(crate) fn wants(&self, offset: Offset) -> bool {
        !self.is_detached && !self.lane.has_passed(offset)
    }

    /// Buffers a record, and returns the sub-lane to schedule.
    pub(crate) fn fetched(
        &mut self,
        offset: Offset,
        key: Option<OrderKey>,
        bytes: usize,
        handle: R,
    ) -> Option<u16> {
        self.buffered.insert(offset, BufferedRecord { key, bytes, handle });
        self.lane.fetched(offset, key)
    }

    pub(crate) fn key(&self, offset: Offset) -> Option<OrderKey> {
        self.buffered.get(&offset)?.key
    }

    /// Returns whether an upcoming record is suspected of crashing the process.
    pub(crate) fn has_suspect(&self) -> bool {
        self.is_open() && self.lane.needs_isolation()
    }

    /// Returns whether the record that a sub-lane runs next is no larger than this.
    pub(crate) fn fits(&self, sub_lane: u16, bytes: usize) -> bool {
        let head = self.lane.head(sub_lane).and_then(|offset| self.buffered.get(&offset));
        head.is_some_and(|buffered| buffered.bytes <= bytes)
    }

    /// Starts the next batch of a ready sub-lane, and subtracts its bytes from `limits`.
    pub(crate) fn start(
        &mut self,
        sub_lane: u16,
        joined: Vec<u16>,
        id: BatchId,
        limits: &mut BatchLimits,
        coordination: Coordination,
    ) -> Option<LogBatch<R>>
    where
        R: Clone,
    {
        let buffered = &self.buffered;
        let bytes = |offset| buffered.get(&offset).map_or(usize::MAX, |buffered| buffered.bytes);
        let LaneBatch { records: next, watermark, acknowledged, ahead } =
            self.lane.start(sub_lane, &joined, id, bytes, *limits)?;
        limits.bytes =
            next.offsets.iter().fold(limits.bytes, |left, offset| left.saturating_sub(bytes(*offset)));
        let records = next.offsets.iter().filter_map(|&offset| {
            let handle = buffered.get(&offset)?.handle.clone();
            Some(BatchRecord { offset, handle })
        });
        let part = BatchPart {
            tp: self.tp,
            sub_lane,
            joined,
            epoch: self.epoch,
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
            next: None,
        })
    }

    pub(crate) fn handle(&self, offset: Offset) -> Option<&R> {
        Some(&self.buffered.get(&offset)?.handle)
    }

    /// Marks records as processed, and returns the number of bytes freed.
    pub(crate) fn finished(
        &mut self,
        sub_lane: u16,
        offsets: &[Offset],
        committed: CommittedBatch,
        acknowledged: Option<NextOffset>,
    ) -> usize {
        self.lane.finished(sub_lane, offsets, committed, acknowledged);
        offsets.iter().filter_map(|offset| self.buffered.remove(offset)).map(|buffered| buffered.bytes).sum()
    }

    /// See [`Lane::set_aside`].
    pub(crate) fn set_aside(&mut self, sub_lane: u16) -> Option<u16> {
        if self.is_detached {
            return None;
        }
        self.lane.set_aside(sub_lane, |offset| self.buffered.get(&offset)?.key)
    }

    /// Advances the fetch position. Every record before it must have been passed to `fetched`.
    pub(crate) fn reached(&mut self, position: NextOffset) {
        if !self.is_detached {
            self.lane.reached(position);
        }
    }

    /// Pauses or resumes fetching. `is_memory_full` means that the scheduler has reached its memory limit.
    pub(crate) fn apply_backpressure(&mut self, config: &Config, is_memory_full: bool) -> Option<Action<R>> {
        let Self { tp, epoch, .. } = *self;
        let records = self.buffered.len();
        let threshold = if self.paused { config.records_low + 1 } else { config.records_high };
        let pause = records >= threshold || (is_memory_full && records > 0) || self.is_detached;
        if pause == self.paused || !self.is_open() {
            return None;
        }
        self.paused = pause;
        Some(if pause { Action::Pause { tp, epoch } } else { Action::Resume { tp, epoch } })
    }

    /// Stops accepting records and starting batches, and returns the number of bytes freed.
    ///
    /// Only the payloads are dropped. The lane keeps its unfinished offsets, or its watermark would skip them.
    pub(crate) fn drain(&mut self) -> usize {
        self.phase = Phase::Draining { commits_left: DRAIN_COMMITS, is_overdue: false };
        self.lane.retire();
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
        self.lane.durable().filter(|_| allowed).map(|durable| (self.tp, self.epoch, durable))
    }

    /// Returns whether the durable offset has changed and a commit is still allowed.
    pub(crate) fn needs_commit(&self) -> bool {
        self.commit().is_some_and(|(.., durable)| self.committed != Some(durable))
    }

    pub(crate) fn snapshot(&self, is_paused: bool) -> PartitionSnapshot {
        PartitionSnapshot {
            tp: self.tp,
            epoch: self.epoch,
            records: self.buffered.len(),
            paused: self.paused,
            draining: !self.is_open(),
            durable: self.lane.durable(),
            committed: self.committed,
            lane: self.lane.snapshot(is_paused || self.is_detached),
        }
    }
}
