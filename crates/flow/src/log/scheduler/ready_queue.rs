use std::collections::{BTreeMap, VecDeque};

use crate::{LaneId, SubLaneId, TopicPartition};

/// The queue of runnable sub-lanes. It serves lanes round-robin, so a lane with many sub-lanes cannot starve others.
#[derive(Debug, Default)]
pub(crate) struct ReadyQueue {
    /// The lanes that have queued sub-lanes, without duplicates.
    lanes: VecDeque<LaneId>,
    sub_lanes: BTreeMap<LaneId, VecDeque<u16>>,
}

impl ReadyQueue {
    pub(crate) fn push(&mut self, SubLaneId { lane, number }: SubLaneId) {
        let sub_lanes = self.sub_lanes.entry(lane).or_default();
        if sub_lanes.is_empty() {
            self.lanes.push_back(lane);
        }
        sub_lanes.push_back(number);
    }

    /// Returns how many lanes are queued.
    pub(crate) fn len(&self) -> usize {
        self.lanes.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Returns the longest-waiting sub-lane of each lane, in the order in which they are served.
    pub(crate) fn heads(&self) -> impl Iterator<Item = SubLaneId> {
        self.lanes
            .iter()
            .filter_map(|&lane| Some(SubLaneId { lane, number: *self.sub_lanes.get(&lane)?.front()? }))
    }

    /// Returns a lane's queued sub-lanes.
    pub(crate) fn of(&self, lane: LaneId) -> impl Iterator<Item = SubLaneId> {
        self.sub_lanes.get(&lane).into_iter().flatten().map(move |&number| SubLaneId { lane, number })
    }

    /// Removes some of a lane's sub-lanes.
    pub(crate) fn remove_of(&mut self, lane: LaneId, numbers: &[u16]) {
        let Some(sub_lanes) = self.sub_lanes.get_mut(&lane) else { return };
        sub_lanes.retain(|number| !numbers.contains(number));
        if sub_lanes.is_empty() {
            self.sub_lanes.remove(&lane);
            self.lanes.retain(|queued| *queued != lane);
        }
    }

    /// Returns the queued lanes, in the order in which they are served.
    pub(crate) fn lanes(&self) -> impl Iterator<Item = LaneId> {
        self.lanes.iter().copied()
    }

    /// Removes a lane's longest-waiting sub-lane.
    pub(crate) fn remove_head(&mut self, lane: LaneId) -> Option<SubLaneId> {
        self.lanes.remove(self.lanes.iter().position(|queued| *queued == lane)?);
        let sub_lanes = self.sub_lanes.get_mut(&lane)?;
        let number = sub_lanes.pop_front()?;
        if sub_lanes.is_empty() {
            self.sub_lanes.remove(&lane);
        } else {
            self.lanes.push_back(lane);
        }
        Some(SubLaneId { lane, number })
    }

    /// Moves a lane behind all others, if it is queued.
    pub(crate) fn move_to_back(&mut self, lane: LaneId) {
        if self.sub_lanes.contains_key(&lane) {
            self.lanes.retain(|queued| *queued != lane);
            self.lanes.push_back(lane);
        }
    }

    /// Removes a partition's sub-lanes.
    pub(crate) fn remove(&mut self, tp: TopicPartition) {
        self.lanes.retain(|lane| lane.tp != tp);
        self.sub_lanes.retain(|lane, _| lane.tp != tp);
    }
}
