//! The progress rows that the driver's batches and saves write.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log::completion::ProgressRow;
use handstamp_flow::truncation::Anchor;
use handstamp_flow::{Epoch, LaneId, TopicPartition};
use handstamp_inbox::consumers::progress::TrackedPartition;
use handstamp_inbox::db::ConsumerId;

/// The rows of each partition's latest epoch, one per lane.
#[derive(Default)]
pub(super) struct ProgressRows {
    rows: BTreeMap<(TopicPartition, Epoch), Vec<ProgressRow>>,
    last_epoch: u64,
}

impl ProgressRows {
    /// Replaces a partition's rows, and returns its new epoch.
    pub(super) fn open(&mut self, tp: TopicPartition, rows: Vec<ProgressRow>) -> Epoch {
        self.last_epoch += 1;
        let epoch = Epoch(self.last_epoch);
        self.rows.retain(|(other, _), _| *other != tp);
        self.rows.insert((tp, epoch), rows);
        epoch
    }

    pub(super) fn get(&self, lane: LaneId, epoch: Epoch) -> Option<&ProgressRow> {
        self.rows.get(&(lane.tp, epoch))?.get(usize::from(lane.handler))
    }

    /// Identifies every row of these partitions.
    pub(super) fn keys(&self, tps: &[TopicPartition]) -> Vec<(ConsumerId, Arc<TrackedPartition>)> {
        let rows = self.rows.iter().filter(|((tp, _), _)| tps.contains(tp)).flat_map(|(_, rows)| rows);
        rows.map(|row| (row.consumer, Arc::clone(&row.partition))).collect()
    }

    pub(super) fn newest_anchor(&self, tp: TopicPartition, epoch: Epoch) -> Option<Anchor> {
        self.rows.get(&(tp, epoch)).into_iter().flatten().filter_map(|row| row.anchor).max()
    }

    /// Advances a partition's anchors. Call this before the scheduler sees the offsets, so that progress never passes
    /// the anchors.
    pub(super) fn raise_anchors(
        &mut self,
        tp: TopicPartition,
        epoch: Epoch,
        new: impl Fn(Option<Anchor>) -> Option<Anchor>,
    ) {
        for row in self.rows.get_mut(&(tp, epoch)).into_iter().flatten() {
            row.anchor = row.anchor.max(new(row.anchor));
        }
    }
}
