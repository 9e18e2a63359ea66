use super::LogScheduler;
use crate::log::partition::Partition;
use crate::{Action, Epoch, Millis, NextOffset, TopicPartition};

impl<R: Clone> LogScheduler<R> {
    /// Requests an offset commit if one is due.
    pub(crate) fn commit(&mut self, actions: &mut Vec<Action<R>>) {
        let partitions = &self.partitions;
        let wants = |tp: &TopicPartition| partitions.get(tp).is_some_and(Partition::wants_commit);
        self.commits.touched.retain(wants);
        if !self.commits.is_idle() {
            return;
        }
        let all = self.now >= self.commits.assert_at;
        let some = self.now >= self.commits.not_before || self.must_hurry_commit();
        let offsets: Vec<_> = if all {
            self.commits.assert_at = self.now + self.config.assert_every;
            // Omit unchanged draining partitions, or a commit in flight could delay their release indefinitely.
            let partitions = self.partitions.values();
            let asserted = partitions.filter(|partition| partition.is_open() || partition.wants_commit());
            asserted.filter_map(Partition::commit).collect()
        } else if some {
            let touched = self.commits.touched.iter();
            touched.filter_map(|tp| self.partitions.get(tp)?.commit()).collect()
        } else {
            return;
        };
        if offsets.is_empty() {
            return;
        }
        self.commits.in_flight = offsets.iter().map(|&(tp, ..)| tp).collect();
        self.commits.not_before = self.now + self.config.commit_every;
        actions.push(Action::Commit(offsets));
    }

    pub(crate) fn committed(&mut self, offsets: &[(TopicPartition, Epoch, NextOffset)], ok: bool) {
        self.commits.in_flight.clear();
        self.commits.failed = !ok;
        if !ok {
            self.commits.not_before = self.now + self.config.commit_every;
        }
        for &(tp, epoch, next) in offsets {
            let current = self.partitions.get_mut(&tp).filter(|partition| partition.epoch == epoch);
            if let Some(partition) = current {
                partition.committed(next, ok);
            }
            self.commits.touch(tp);
        }
    }

    pub(crate) fn next_commit(&self) -> Option<Millis> {
        if !self.commits.is_idle() || self.partitions.is_empty() {
            return None;
        }
        let wanted = (!self.commits.touched.is_empty()).then_some(self.commits.not_before);
        Some(wanted.map_or(self.commits.assert_at, |at| at.min(self.commits.assert_at)))
    }

    /// Starts the recommit and confirmation timers when the first partition is assigned.
    pub(crate) fn schedule_rounds(&mut self) {
        if self.partitions.len() == 1 {
            self.commits.assert_at = self.now + self.config.assert_every;
            self.saves.confirm_at = self.now + self.config.confirm_every;
        }
    }

    /// Returns whether a draining partition is waiting for a commit, unless the last commit failed.
    fn must_hurry_commit(&self) -> bool {
        !self.commits.failed && self.commits.touched.iter().any(|tp| self.draining.contains(tp))
    }
}
