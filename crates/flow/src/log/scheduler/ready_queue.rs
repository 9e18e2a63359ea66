use std::collections::{BTreeMap, VecDeque};

use crate::{Offset, SubLaneId, TopicPartition};

/// How often a sub-lane is passed over for those with older records, so that a few keys' backlog cannot starve it.
const MAX_PASSED: u8 = 64;

#[derive(Debug)]
struct Queued {
    number: u16,
    passed: u8,
}

/// The queue of runnable sub-lanes. It serves lanes round-robin, so a lane with many sub-lanes cannot starve others.
#[derive(Debug, Default)]
pub(crate) struct ReadyQueue {
    /// The lanes that have queued sub-lanes, without duplicates.
    lanes: VecDeque<TopicPartition>,
    sub_lanes: BTreeMap<TopicPartition, VecDeque<Queued>>,
}

impl ReadyQueue {
    pub(crate) fn push(&mut self, SubLaneId { tp, number }: SubLaneId) {
        let sub_lanes = self.sub_lanes.entry(tp).or_default();
        if sub_lanes.is_empty() {
            self.lanes.push_back(tp);
        }
        sub_lanes.push_back(Queued { number, passed: 0 });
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
            .filter_map(|&tp| Some(SubLaneId { tp, number: self.sub_lanes.get(&tp)?.front()?.number }))
    }

    /// Returns a lane's queued sub-lanes.
    pub(crate) fn of(&self, tp: TopicPartition) -> impl Iterator<Item = SubLaneId> {
        self.sub_lanes
            .get(&tp)
            .into_iter()
            .flatten()
            .map(move |queued| SubLaneId { tp, number: queued.number })
    }

    /// Removes some of a lane's sub-lanes.
    pub(crate) fn remove_of(&mut self, tp: TopicPartition, numbers: &[u16]) {
        let Some(sub_lanes) = self.sub_lanes.get_mut(&tp) else { return };
        sub_lanes.retain(|queued| !numbers.contains(&queued.number));
        if sub_lanes.is_empty() {
            self.sub_lanes.remove(&tp);
            self.lanes.retain(|queued| *queued != tp);
        }
    }

    /// Returns the queued lanes, in the order in which they are served.
    pub(crate) fn lanes(&self) -> impl Iterator<Item = TopicPartition> {
        self.lanes.iter().copied()
    }

    /// Removes a lane's longest-waiting sub-lane.
    pub(crate) fn remove_head(&mut self, tp: TopicPartition) -> Option<SubLaneId> {
        let head = self.of(tp).next()?;
        self.remove_one(head)
    }

    /// Returns a lane's sub-lane with the lowest offset, and that offset. Among equals, it is the longest-waiting one. One
    /// that too many others have passed comes first, without an offset, and an announced one comes last.
    pub(crate) fn lowest(
        &self,
        tp: TopicPartition,
        offset: impl Fn(u16) -> Option<Offset>,
        is_announced: impl Fn(u16) -> bool,
    ) -> Option<(u16, Option<Offset>)> {
        let ranked = self
            .sub_lanes
            .get(&tp)?
            .iter()
            .map(|queued| (queued.number, offset(queued.number).filter(|_| queued.passed < MAX_PASSED)));
        ranked.min_by_key(|(number, rank)| (is_announced(*number), *rank))
    }

    /// Removes a sub-lane, which passes those that have waited longer, and moves its lane behind all others.
    pub(crate) fn remove_one(&mut self, sub_lane @ SubLaneId { tp, number }: SubLaneId) -> Option<SubLaneId> {
        let sub_lanes = self.sub_lanes.get_mut(&tp)?;
        let index = sub_lanes.iter().position(|queued| queued.number == number)?;
        sub_lanes.range_mut(..index).for_each(|queued| queued.passed = queued.passed.saturating_add(1));
        sub_lanes.remove(index);
        self.lanes.retain(|queued| *queued != tp);
        if sub_lanes.is_empty() {
            self.sub_lanes.remove(&tp);
        } else {
            self.lanes.push_back(tp);
        }
        Some(sub_lane)
    }

    /// Moves a lane behind all others, if it is queued.
    pub(crate) fn move_to_back(&mut self, tp: TopicPartition) {
        if self.sub_lanes.contains_key(&tp) {
            self.lanes.retain(|queued| *queued != tp);
            self.lanes.push_back(tp);
        }
    }

    /// Removes a partition's sub-lanes.
    pub(crate) fn remove(&mut self, tp: TopicPartition) {
        self.lanes.retain(|queued| *queued != tp);
        self.sub_lanes.remove(&tp);
    }
}
