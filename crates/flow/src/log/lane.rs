use std::collections::BTreeSet;

use super::routing::Routing;
use super::sub_lane::{BatchLimits, NextRecords, SharedLimit, SubLane};
use super::watermark::Watermark;
use crate::handler::crash::probation_end;
use crate::handler::retry::RetryState;
use crate::handler::verdict::{CommittedBatch, FailureOptions};
use crate::{
    BatchId, Epoch, LaneSnapshot, LaneStart, MAX_CRASHES, Millis, NextOffset, Offset, Offsets, OrderKey,
    OutOfOrderOffsets, Restarts, RetryPolicy, Save, TopicPartition,
};

/// One handler on one partition. Its sub-lanes share one progress row and one watermark.
#[derive(Debug)]
pub(crate) struct Lane {
    watermark: Watermark,
    /// The last value of the progress row that the database has confirmed.
    acknowledged: NextOffset,
    /// The offsets above `acknowledged` that were committed out of order.
    ahead: Offsets,
    pub(crate) routing: Routing,
    sub_lanes: Vec<SubLane>,
    /// Unordered records that no sub-lane has taken yet.
    unassigned: BTreeSet<Offset>,
    pub(crate) options: FailureOptions,
    /// Whether the progress row was verified since the last confirmation round.
    confirmed: bool,
    restarts: Restarts,
    /// How many more batches must succeed to clear the records that crashed processes started with.
    suspects: usize,
    batch_size: usize,
}

/// A sub-lane's next batch, and the progress that it writes.
#[derive(Debug)]
pub(crate) struct LaneBatch {
    pub(crate) records: NextRecords,
    pub(crate) watermark: NextOffset,
    pub(crate) acknowledged: NextOffset,
    pub(crate) ahead: OutOfOrderOffsets,
}

impl Lane {
    pub(crate) fn new(start: Option<NextOffset>, lane: &LaneStart) -> Self {
        Self {
            watermark: Watermark::new(start),
            acknowledged: lane.acknowledged,
            ahead: Offsets::default(),
            routing: Routing::new(lane.order),
            sub_lanes: (0..lane.order.sub_lanes()).map(|_| SubLane::new(lane)).collect(),
            unassigned: BTreeSet::new(),
            options: FailureOptions {
                retry: RetryPolicy {
                    attempts: lane.attempts.max(1),
                    on_failure: lane.on_failure,
                    parks_stuck: lane.parks_stuck,
                },
                park_limit: lane.park_limit,
                circuit_breaker: lane.circuit_breaker,
                order: lane.order,
                retries_parked: lane.retries_parked,
                is_leased: false,
            },
            confirmed: true,
            batch_size: lane.batch_size,
            restarts: lane.restarts,
            // In a crash loop, the first record of every sub-lane is suspect.
            suspects: if lane.restarts.suggests_crash_loop() {
                usize::from(lane.order.sub_lanes())
            } else {
                0
            },
        }
    }

    pub(crate) fn is_ready(&self, sub_lane: u16) -> bool {
        self.sub_lanes.get(usize::from(sub_lane)).is_some_and(SubLane::is_ready)
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = BatchId> {
        self.sub_lanes.iter().filter_map(SubLane::running).collect::<BTreeSet<_>>().into_iter()
    }

    pub(crate) fn has_passed(&self, offset: Offset) -> bool {
        self.watermark.has_passed(offset)
    }

    /// Enqueues a record, and returns the sub-lane to schedule. `None` if the record is unordered and no sub-lane is
    /// idle.
    pub(crate) fn fetched(&mut self, offset: Offset, key: Option<OrderKey>) -> Option<u16> {
        self.watermark.fetched(offset);
        let sub_lane = self.routing.sub_lane(key);
        match sub_lane.and_then(|sub_lane| self.sub_lane(sub_lane)) {
            Some(own) => own.queue.insert(offset),
            None => self.unassigned.insert(offset),
        };
        sub_lane
            .or_else(|| self.routing.shared().find(|number| self.sub_lanes[usize::from(*number)].is_idle()))
    }

    /// Returns the unordered records, if this sub-lane takes them.
    fn unassigned_for(&self, sub_lane: u16) -> Option<&BTreeSet<Offset>> {
        self.routing.is_shared(sub_lane).then_some(&self.unassigned)
    }

    /// Sets a sub-lane aside if its first record blocks unrelated ones, and returns the sub-lane that takes them over.
    pub(crate) fn set_aside(
        &mut self,
        sub_lane: u16,
        key: impl Fn(Offset) -> Option<OrderKey>,
    ) -> Option<u16> {
        let blocked = self.sub_lanes.get_mut(usize::from(sub_lane))?;
        let first = blocked.blocker()?;
        let number = self.routing.set_aside(sub_lane, key(first))?;
        let replacement = blocked
            .split_off(|offset| offset == first || self.routing.sub_lane(key(offset)) == Some(sub_lane));
        match self.sub_lane(number) {
            Some(unused) => *unused = replacement,
            None => self.sub_lanes.push(replacement),
        }
        Some(number)
    }

    pub(crate) fn reached(&mut self, position: NextOffset) {
        self.watermark.reached(position);
    }

    /// Returns whether an upcoming record is suspected of crashing the process.
    pub(crate) fn needs_isolation(&self) -> bool {
        let is_stuck = self.restarts.suggests_crash_loop() && self.watermark.next() <= self.restarts.from;
        is_stuck || self.suspects > 0 || self.restarts.crashed.is_some_and(|crashed| crashed.times > 0)
    }

    /// Marks an idle sub-lane ready if it has work, and returns whether it did.
    pub(crate) fn mark_ready(&mut self, sub_lane: u16) -> bool {
        let has_unassigned = self.unassigned_for(sub_lane).is_some_and(|records| !records.is_empty());
        self.sub_lane(sub_lane).is_some_and(|sub_lane| sub_lane.mark_ready(has_unassigned))
    }

    /// Ends the back-off of a sub-lane.
    pub(crate) fn wake(&mut self, sub_lane: u16) {
        if let Some(sub_lane) = self.sub_lane(sub_lane) {
            sub_lane.wake();
        }
    }

    /// Stops starting batches. Running batches continue.
    pub(crate) fn retire(&mut self) {
        self.sub_lanes.iter_mut().for_each(SubLane::retire);
    }

    pub(crate) fn halt(&mut self, sub_lane: u16) {
        if let Some(sub_lane) = self.sub_lane(sub_lane) {
            sub_lane.halt();
        }
    }

    /// See [`SubLane::shared_limit`]. A lane with a suspect record does not share.
    pub(crate) fn shared_limit(&self, sub_lane: u16) -> Option<SharedLimit> {
        self.sub_lanes.get(usize::from(sub_lane)).filter(|_| !self.needs_isolation())?.shared_limit()
    }

    /// Returns whether a sub-lane is worth running in one batch with others of this lane.
    pub(crate) fn can_join(&self, sub_lane: u16) -> bool {
        let is_worthwhile = |own: &SubLane| !own.queue.is_empty() && own.batcher.is_fast();
        self.routing.is_shared(sub_lane)
            && self.sub_lanes.get(usize::from(sub_lane)).is_some_and(is_worthwhile)
    }

    /// Returns the lowest offsets of these sub-lanes.
    fn lowest_of(&self, sub_lanes: &[u16], count: usize) -> Vec<Offset> {
        let mut queues: Vec<_> = sub_lanes
            .iter()
            .map(|number| self.sub_lanes[usize::from(*number)].queue.iter().peekable())
            .collect();
        let next = || {
            let heads = queues.iter_mut().filter_map(|queue| Some((**queue.peek()?, queue)));
            heads.min_by_key(|(offset, _)| *offset)?.1.next().copied()
        };
        std::iter::from_fn(next).take(count).collect()
    }

    /// Returns how many records a sub-lane could run.
    pub(crate) fn waiting_records(&self, sub_lane: u16) -> usize {
        self.sub_lanes.get(usize::from(sub_lane)).map_or(0, |sub_lane| sub_lane.queue.len())
            + self.unassigned_for(sub_lane).map_or(0, BTreeSet::len)
    }

    /// Returns the record that a sub-lane runs next.
    pub(crate) fn head(&self, sub_lane: u16) -> Option<Offset> {
        let own = self.sub_lanes.get(usize::from(sub_lane))?.queue.first();
        own.into_iter().chain(self.unassigned_for(sub_lane).and_then(BTreeSet::first)).min().copied()
    }

    /// Returns the record behind a sub-lane's first.
    pub(crate) fn second(&self, sub_lane: u16) -> Option<Offset> {
        self.sub_lanes.get(usize::from(sub_lane))?.queue.iter().nth(1).copied()
    }

    /// Returns whether a commit may claim one of its records in advance. Any sub-lane could take an unordered one.
    pub(crate) fn may_chain(&self) -> bool {
        self.runs_singly() && !self.needs_isolation() && self.unassigned.is_empty()
    }

    /// Returns whether each record gets a transaction of its own.
    pub(crate) fn runs_singly(&self) -> bool {
        self.batch_size == 1
    }

    /// Returns the earliest time for the last try of a record that has crashed the process.
    pub(crate) fn probation_end(&self) -> Option<Millis> {
        let crashed = self.restarts.crashed.filter(|crashed| crashed.times < MAX_CRASHES)?;
        probation_end(crashed.times, self.options.retry.on_failure)
    }

    /// Starts the next batch of a ready sub-lane, and of those that have `joined` it.
    pub(crate) fn start(
        &mut self,
        sub_lane: u16,
        joined: &[u16],
        batch: BatchId,
        bytes: impl Fn(Offset) -> usize,
        mut limits: BatchLimits,
    ) -> Option<LaneBatch> {
        debug_assert!(self.queues_match_watermark(), "a record is lost or queued twice: {self:?}");
        for number in joined {
            limits.records = limits.records.min(self.sub_lane(*number)?.batcher.limit());
        }
        let others = self.lowest_of(joined, limits.records);
        let unassigned =
            if self.routing.is_shared(sub_lane) { &mut self.unassigned } else { &mut BTreeSet::new() };
        let sub_lane = self.sub_lanes.get_mut(usize::from(sub_lane))?;
        let records = sub_lane.start(batch, unassigned, others, bytes, limits, self.restarts)?;
        // One that has no record in the batch waits too. Running ahead would leave gaps in the progress row.
        for number in joined {
            self.sub_lane(*number)?.join(batch);
        }
        // Other sub-lanes' unfinished records cap the watermark, because they may still fail.
        let watermark = self.watermark.next_without(&records.offsets);
        Some(self.batch_for(records, watermark))
    }

    fn batch_for(&self, records: NextRecords, watermark: NextOffset) -> LaneBatch {
        let mut added = Offsets::default();
        for &offset in records.offsets.iter().filter(|offset| offset.0 >= watermark.0) {
            added.insert(self.watermark.gap(offset).unwrap_or(offset), offset.next());
        }
        let ahead = OutOfOrderOffsets { relied: self.relied(), added };
        LaneBatch { records, watermark, acknowledged: self.acknowledged, ahead }
    }

    /// Returns whether the lane queues as many records as its watermark waits for.
    fn queues_match_watermark(&self) -> bool {
        let queued: usize = self.sub_lanes.iter().map(|sub_lane| sub_lane.queue.len()).sum();
        queued + self.unassigned.len() == self.watermark.unfinished().len()
    }

    /// Returns the out-of-order offsets that the progress row must cover, even if the watermark has since passed them.
    /// A record must not be applied if the database lost an earlier one with the same Kafka key.
    fn relied(&self) -> Offsets {
        self.ahead.clone()
    }

    /// Marks records as processed. `acknowledged` is the committed watermark, or `None` if the batch wrote nothing.
    pub(crate) fn finished(
        &mut self,
        sub_lane: u16,
        offsets: &[Offset],
        committed: CommittedBatch,
        acknowledged: Option<NextOffset>,
    ) {
        for &offset in offsets {
            self.restarts.crashed.take_if(|crashed| crashed.offset == offset);
            let gap = self.watermark.finished(offset);
            debug_assert!(gap.is_some(), "{offset:?} finished twice");
            if acknowledged.is_some_and(|next| offset.0 >= next.0) {
                self.ahead.insert(gap.unwrap_or(offset), offset.next());
            }
        }
        // Only new, persisted progress clears a suspect. Redelivered and skipped records do not advance the progress
        // row, so the next process would start at the same offset.
        let is_new =
            acknowledged.is_some() && offsets.last().map(|last| last.next()) > Some(self.acknowledged);
        self.suspects = self.suspects.saturating_sub(usize::from(is_new));
        if let Some(state) = self.sub_lane(sub_lane) {
            state.finished(offsets, committed);
            if state.queue.is_empty() {
                self.routing.emptied(sub_lane);
            }
        }
        if let Some(next) = acknowledged {
            debug_assert!(
                Some(next) <= self.watermark.next(),
                "{next:?} passes an unfinished record: {self:?}"
            );
            self.acknowledge(next);
        }
    }

    /// Returns the failures of a sub-lane's first record.
    pub(crate) fn retry(&self, sub_lane: u16) -> Option<RetryState> {
        Some(self.sub_lanes.get(usize::from(sub_lane))?.first)
    }

    pub(crate) fn is_retrying(&self) -> bool {
        self.sub_lanes.iter().any(|sub_lane| sub_lane.first.failures > 0 && !sub_lane.first.park)
    }

    /// Records that the progress row is at or above `next`.
    pub(crate) fn acknowledge(&mut self, next: NextOffset) {
        self.acknowledged = self.acknowledged.max(next);
        self.ahead.remove_below(self.acknowledged);
        self.confirmed = true;
    }

    /// Returns whether the progress row was verified since the last call.
    pub(crate) fn take_confirmed(&mut self) -> bool {
        std::mem::take(&mut self.confirmed)
    }

    /// Returns whether no ready or running batch is about to write the progress row.
    pub(crate) fn is_idle(&self) -> bool {
        !self.sub_lanes.iter().any(|sub_lane| sub_lane.is_ready() || sub_lane.running().is_some())
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        self.watermark.next() > Some(self.acknowledged)
    }

    /// Builds the request that verifies and advances the progress row.
    pub(crate) fn save(&self, tp: TopicPartition, epoch: Epoch) -> Save {
        let acknowledged = self.acknowledged;
        let watermark = self.watermark.next().map_or(acknowledged, |next| next.max(acknowledged));
        let relied = self.relied();
        Save { tp, epoch, watermark, acknowledged, relied }
    }

    /// Returns the offset that is safe to commit to Kafka: both processed and persisted in the progress row.
    /// This is invariant 3 of the offset rule in `log/mod.rs`.
    pub(crate) fn durable(&self) -> Option<NextOffset> {
        self.watermark.next().map(|next| next.min(self.acknowledged))
    }

    pub(crate) fn snapshot(&self, is_paused: bool) -> LaneSnapshot {
        LaneSnapshot {
            is_paused,
            next: self.watermark.next(),
            acknowledged: self.acknowledged,
            sub_lanes: self.sub_lanes.iter().map(SubLane::snapshot).collect(),
        }
    }

    pub(crate) fn sub_lane(&mut self, sub_lane: u16) -> Option<&mut SubLane> {
        self.sub_lanes.get_mut(usize::from(sub_lane))
    }
}
