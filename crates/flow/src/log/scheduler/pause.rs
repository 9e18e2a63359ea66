//! Pauses one handler of a group without blocking the others.
//!
//! A paused lane buffers records until that would stop its partition from fetching. It then detaches: it drops its
//! records and keeps its watermark. When the handler resumes, the partition finishes its running batches and is read
//! again from its progress rows.

use super::LogScheduler;
use crate::log::partition::Partition;
use crate::{Action, LaneId, MAX_ISOLATION, ReassignReason};

impl<R: Clone> LogScheduler<R> {
    pub(crate) fn is_lane_paused(&self, lane: LaneId) -> bool {
        self.handlers.get(&lane.handler_id()).is_some_and(|handler| handler.policy.is_paused())
    }

    pub(crate) fn set_paused(&mut self, handler: (u16, u16), is_paused: bool) {
        let policy = &mut self.handler(handler).policy;
        let resumes = policy.is_paused() && !is_paused;
        policy.set_paused(is_paused);
        self.readmit(handler);
        if resumes {
            for partition in self.partitions.values() {
                let is_detached =
                    partition.lanes().any(|(id, lane)| id.handler_id() == handler && lane.is_detached);
                self.resuming.extend(is_detached.then_some(partition.tp));
            }
            if self.suspects().any(|lane| lane.handler_id() == handler) {
                self.isolating_until = self.now + MAX_ISOLATION;
            }
        }
        self.end_isolation();
    }

    /// Reopens resumed partitions once their batches have ended. Cancelling an external call would leave its outcome
    /// unknown.
    pub(crate) fn reopen_resumed(&mut self, actions: &mut Vec<Action<R>>) {
        let is_idle = |tp: &&_| {
            self.partitions
                .get(*tp)
                .is_some_and(|partition| partition.is_open() && partition.running().next().is_none())
        };
        for tp in self.resuming.iter().filter(is_idle).copied().collect::<Vec<_>>() {
            self.reassign(tp, ReassignReason::Resumed, actions);
        }
    }

    /// Detaches the paused lanes of partitions whose buffers are full.
    pub(crate) fn detach_paused(&mut self, actions: &mut Vec<Action<R>>) {
        if !self.handlers.values().any(|handler| handler.policy.is_paused()) {
            return;
        }
        let full = self.partitions.values().filter(|partition| partition.paused && partition.is_open());
        let lanes = full.flat_map(Partition::lanes);
        let paused = lanes.filter(|(id, lane)| !lane.is_detached && self.is_lane_paused(*id));
        for lane in paused.map(|(id, _)| id).collect::<Vec<_>>() {
            let freed = self.partitions.get_mut(&lane.tp).map_or(0, |partition| partition.detach(lane));
            self.free(freed, actions);
            self.apply_backpressure(lane.tp, actions);
        }
    }
}
