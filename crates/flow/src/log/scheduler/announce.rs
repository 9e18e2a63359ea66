//! Chooses the record that follows a batch in its slot. See [`Chains`](crate::handler::chains::Chains).

use std::cell::LazyCell;

use super::LogScheduler;
use super::running::Running;
use crate::{Action, LogBatch, Offset, SubLaneId, TopicPartition};

impl<R: Clone> LogScheduler<R> {
    /// Removes a ready sub-lane whose record a commit has just claimed, unless another lane now needs the slot.
    pub(super) fn take_claimed(&mut self) -> Option<SubLaneId> {
        let may_start = |next: &&SubLaneId| {
            self.ready.of(next.tp).any(|ready| ready == **next)
                && self.blocking_batch(next.tp).is_none()
                && !self.takes_turns(next.tp)
                && self.may_keep_slot(next.tp, 1)
        };
        let next = *self.chains.due().iter().find(may_start)?;
        self.ready.remove_one(next)
    }

    /// Sets [`LogBatch::next`] for the batches that these actions start.
    pub(super) fn announce(&mut self, actions: &mut [Action<R>]) {
        for action in actions {
            if let Action::Start(batch) = action
                && let Some((next, offset)) = self.next_after(batch)
            {
                batch.next = self.partitions[&next.tp].handle(offset).cloned();
                self.chains.announce(self.now, batch.id, next);
                self.batches.entry(batch.id).and_modify(|running| running.next = Some(next));
            }
        }
    }

    /// Returns the record that the batch's lane would start next.
    fn next_after(&self, batch: &LogBatch<R>) -> Option<(SubLaneId, Offset)> {
        let (tp, own) = (batch.parts[0].tp, batch.parts[0].sub_lane);
        let lane = Some(&self.partitions.get(&tp)?.lane).filter(|lane| lane.may_chain())?;
        if (self.takes_turns(tp) && !self.ready.is_empty()) || !self.may_keep_slot(tp, 0) {
            return None;
        }
        let is_announced = |number| self.chains.is_announced(self.now, SubLaneId { tp, number });
        let other = self.ready.lowest(tp, |number| lane.head(number), is_announced);
        // A batch of an earlier epoch may still park a record that this one must follow.
        let is_busy = |number| self.busy.contains(&SubLaneId { tp, number });
        let other = other.filter(|(number, _)| !is_announced(*number) && !is_busy(*number));
        let own = lane.second(own).map(|offset| (own, offset));
        let (number, offset) = match (other, own) {
            (Some((_, rank)), Some((own, offset))) if Some(offset) < rank => (own, offset),
            (Some((number, _)), _) => {
                let retry = lane.retry(number)?;
                (number, lane.head(number).filter(|_| !retry.is_retry() && !retry.park)?)
            }
            (None, own) => own?,
        };
        Some((SubLaneId { tp, number }, offset))
    }

    /// Returns whether a lane may keep its slots and `more`: each other lane that waits has some, and at most one fewer.
    fn may_keep_slot(&self, tp: TopicPartition, more: usize) -> bool {
        let slots = LazyCell::new(|| {
            let mut lanes: Vec<_> = self.batches.values().flat_map(Running::lanes).collect();
            lanes.sort_unstable();
            lanes
        });
        let slots_of =
            |lane| slots.partition_point(|it| *it <= lane) - slots.partition_point(|it| *it < lane);
        let is_served = |lane| lane == tp || slots_of(lane) >= (slots_of(tp) + more).saturating_sub(1).max(1);
        self.retries.is_empty() && self.ready.lanes().all(is_served)
    }
}
