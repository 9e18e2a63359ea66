use super::LogScheduler;
use crate::log::partition::Partition;
use crate::{Action, Epoch, Millis, NextOffset, TopicPartition};

impl<R: Clone> LogScheduler<R> {
    /// Requests an offset commit if one is due.
    pub(crate) fn commit(&mut self, actions: &mut Vec<Action<R>>) {
        let partitions = &self.partitions;
        let needs_commit = |tp: &TopicPartition| partitions.get(tp).is_some_and(Partition::needs_commit);
        self.commits.touched.retain(needs_commit);
        if !self.commits.is_idle() {
            return;
        }
        let is_recommit_due = self.now >= self.commits.recommit_at;
        let is_commit_due = self.now >= self.commits.not_before || self.must_hurry_commit();
        let offsets: Vec<_> = if is_recommit_due {
            self.commits.recommit_at = self.now + self.config.recommit_interval;
            // Omit unchanged draining partitions, or a commit in flight could delay their release indefinitely.
            let partitions = self.partitions.values();
            let recommitted = partitions.filter(|partition| partition.is_open() || partition.needs_commit());
            recommitted.filter_map(Partition::commit).collect()
        } else if is_commit_due {
            let touched = self.commits.touched.iter();
            touched.filter_map(|tp| self.partitions.get(tp)?.commit()).collect()
        } else {
            return;
        };
        if offsets.is_empty() {
            return;
        }
        self.commits.in_flight = offsets.iter().map(|&(tp, ..)| tp).collect();
        self.commits.not_before = self.now + self.config.commit_interval;
        actions.push(Action::Commit(offsets));
    }

    pub(crate) fn committed(&mut self, offsets: &[(TopicPartition, Epoch, NextOffset)], ok: bool) {
        self.commits.in_flight.clear();
        self.commits.failed = !ok;
        if !ok {
            self.commits.not_before = self.now + self.config.commit_interval;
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
        Some(wanted.map_or(self.commits.recommit_at, |at| at.min(self.commits.recommit_at)))
    }

    /// Starts the recommit and confirmation timers when the first partition is assigned.
    pub(crate) fn start_timers(&mut self) {
        if self.partitions.len() == 1 {
            self.commits.recommit_at = self.now + self.config.recommit_interval;
            self.saves.confirm_at = self.now + self.config.confirm_interval;
        }
    }

    /// Returns whether a draining partition is waiting for a commit, unless the last commit failed.
    fn must_hurry_commit(&self) -> bool {
        !self.commits.failed && self.commits.touched.iter().any(|tp| self.draining.contains(tp))
    }
}
