//! What the log scheduler keeps about a batch until it ends.

use crate::{Epoch, LogBatch, Millis, NextOffset, Offset, SubLaneId, TopicPartition};

#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) parts: Vec<RunningPart>,
    pub(crate) attempt: u32,
    /// Whether its epoch has closed and its keys may belong to any sub-lane now. Its whole lane then waits for it.
    pub(crate) is_rerouted: bool,
    /// When a shared batch is cancelled for being slow.
    pub(crate) deadline: Option<Millis>,
    /// The sub-lane of [`LogBatch::next`].
    pub(crate) next: Option<SubLaneId>,
}

#[derive(Debug)]
pub(crate) struct RunningPart {
    pub(crate) sub_lane: SubLaneId,
    pub(crate) joined: Vec<u16>,
    pub(crate) epoch: Epoch,
    pub(crate) offsets: Vec<Offset>,
    pub(crate) watermark: NextOffset,
}

impl RunningPart {
    pub(crate) fn sub_lanes(&self) -> impl Iterator<Item = SubLaneId> {
        let joined = self.joined.iter().map(|&number| SubLaneId { number, ..self.sub_lane });
        std::iter::once(self.sub_lane).chain(joined)
    }
}

impl Running {
    pub(crate) fn new<R>(batch: &LogBatch<R>, shared_deadline: Millis) -> Self {
        let parts = batch.parts.iter().map(|part| RunningPart {
            sub_lane: SubLaneId { tp: part.tp, number: part.sub_lane },
            joined: part.joined.clone(),
            epoch: part.epoch,
            offsets: part.records.iter().map(|record| record.offset).collect(),
            watermark: part.watermark,
        });
        let running = Self {
            parts: parts.collect(),
            attempt: batch.attempt,
            is_rerouted: false,
            deadline: None,
            next: None,
        };
        Self { deadline: running.is_shared().then_some(shared_deadline), ..running }
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.sub_lanes().nth(1).is_some()
    }

    pub(crate) fn sub_lanes(&self) -> impl Iterator<Item = SubLaneId> {
        self.parts.iter().flat_map(RunningPart::sub_lanes)
    }

    pub(crate) fn lanes(&self) -> impl Iterator<Item = TopicPartition> {
        self.parts.iter().map(|part| part.sub_lane.tp)
    }

    /// Returns the lane and offset of the batch's record with this index.
    pub(crate) fn record(&self, index: usize) -> Option<(TopicPartition, Offset)> {
        let records =
            self.parts.iter().flat_map(|part| part.offsets.iter().map(|offset| (part.sub_lane.tp, *offset)));
        records.into_iter().nth(index)
    }

    pub(crate) fn records(&self) -> usize {
        self.parts.iter().map(|part| part.offsets.len()).sum()
    }

    /// Removes the last records, which the batch left for the next one.
    pub(crate) fn postpone(&mut self, mut records: usize) {
        for RunningPart { offsets, watermark, .. } in self.parts.iter_mut().rev() {
            let postponed = offsets.split_off(offsets.len().saturating_sub(records));
            let Some(first) = postponed.first() else { break };
            *watermark = NextOffset(first.0).min(*watermark);
            records -= postponed.len();
        }
    }
}
