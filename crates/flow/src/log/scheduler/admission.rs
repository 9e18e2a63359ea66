//! Holds back the sub-lanes that their handler's policy does not let run now.

use super::LogScheduler;
use super::pending::TopicHandler;
use super::running::Running;
use crate::handler::retry::RetryState;
use crate::log::partition::Partition;
use crate::{Action, BatchId, SubLaneId, TopicPartition};

impl<R: Clone> LogScheduler<R> {
    pub(crate) fn handler(&mut self, topic: u16) -> &mut TopicHandler {
        self.handlers.entry(topic).or_insert_with(|| TopicHandler::new(&self.config))
    }

    /// Returns whether a sub-lane may run now, and otherwise defers it.
    pub(crate) fn admit(&mut self, sub_lane: SubLaneId, retry: RetryState) -> bool {
        let is_excluded = self.has_rerouted_batch(sub_lane.tp);
        let now = self.now;
        let handler = self.handler(sub_lane.tp.topic);
        let is_admitted = !is_excluded && handler.policy.admit(now, retry);
        if !is_admitted {
            handler.deferred.push(sub_lane);
        }
        is_admitted
    }

    /// Returns the running batch that a lane must wait for: its handler's in serial mode, or its own under snapshot
    /// isolation. Its sub-lanes stay queued meanwhile, because one that went to the back could starve.
    pub(crate) fn blocking_batch(&self, tp: TopicPartition) -> Option<BatchId> {
        let handler = self.handlers.get(&tp.topic)?;
        let own = || self.batches.iter().find(|(_, batch)| batch.lanes().any(|other| other == tp));
        handler.policy.serial_batch().or_else(|| handler.uses_snapshot.then(own)?.map(|(id, _)| *id))
    }

    /// Puts a time limit on each serial batch that a queued sub-lane waits for.
    pub(crate) fn limit_serial_batches(&mut self) {
        for (&id, TopicHandler { policy, .. }) in &mut self.handlers {
            let mut queued = self.ready.lanes().chain(self.retries.iter().map(|retry| retry.tp));
            if policy.serial_batch().is_some() && queued.any(|tp| tp.topic == id) {
                policy.limit_serial_batch();
            }
        }
    }

    pub(crate) fn has_rerouted_batch(&self, tp: TopicPartition) -> bool {
        self.batches
            .values()
            .filter(|batch| batch.is_rerouted)
            .flat_map(Running::lanes)
            .any(|other| other == tp)
    }

    /// Requeues a handler's deferred sub-lanes.
    pub(crate) fn readmit(&mut self, topic: u16) {
        for sub_lane in std::mem::take(&mut self.handler(topic).deferred) {
            self.ready.push(sub_lane);
        }
    }

    /// Advances each handler's policy, schedules the sub-lanes that it releases, and reports changes of mode.
    pub(crate) fn tick_handlers(&mut self, actions: &mut Vec<Action<R>>) {
        for (&topic, TopicHandler { policy, deferred, .. }) in &mut self.handlers {
            let is_due = policy.next_wakeup().is_some_and(|at| at <= self.now);
            let new_mode = policy.tick(self.now);
            if is_due || new_mode.is_some() {
                deferred.drain(..).for_each(|sub_lane| self.ready.push(sub_lane));
            }
            actions.extend(new_mode.map(|mode| Action::BatchMode { topic, mode }));
            while let Some(((sub_lane, _), parks)) = policy.release(self.now) {
                let partition = self.partitions.get_mut(&sub_lane.tp);
                if let Some(state) = partition.and_then(|partition| partition.lane.sub_lane(sub_lane.number))
                {
                    state.first.park |= parks;
                }
                self.waiting.insert((self.now, sub_lane));
            }
        }
    }

    pub(crate) fn is_held_back(&self, tp: TopicPartition) -> bool {
        self.handlers.get(&tp.topic).is_some_and(|handler| handler.policy.is_holding_back())
    }

    /// Returns the partitions that an open breaker holds back.
    pub(crate) fn circuit_open_partitions(&self) -> Vec<TopicPartition> {
        let is_suspended = |partition: &&Partition<R>| {
            self.handlers.get(&partition.tp.topic).is_some_and(|TopicHandler { policy, .. }| {
                policy.is_circuit_holding(self.now, partition.lane.is_retrying())
            })
        };
        self.partitions.values().filter(is_suspended).map(|partition| partition.tp).collect()
    }
}
