//! Finds the partitions that no worker of this database reads for one of a group's consumers.

use std::collections::{BTreeMap, BTreeSet};

use crate::{LaneId, Millis, TopicPartition};

/// For how many more heartbeat periods a group's members may run different handlers. That is ten minutes by default,
/// which is also how long Kubernetes lets a rollout go without progress.
const DEPLOY_HEARTBEATS: u64 = 120;

/// Tracks for how long lanes have been missing from their consumer's live heartbeats.
#[derive(Debug)]
pub struct Coverage {
    /// The wait for a partition that no consumer of the group has.
    patience: Millis,
    /// The wait for a partition that only other consumers have. A deploy that adds or removes a handler looks like a
    /// split service until it ends.
    deploy_patience: Millis,
    missing_since: BTreeMap<LaneId, Millis>,
    /// Timed separately, or a handover late in a deploy would be reported at once.
    unowned_since: BTreeMap<TopicPartition, Millis>,
    unread: BTreeSet<LaneId>,
}

impl Coverage {
    /// A stable group leaves a partition without a reader until a departed member's `session` expires, or until a metadata
    /// `refresh` reveals that the partition exists. The new owner then gets three `heartbeat` periods to list it.
    #[must_use]
    pub fn new(session: Millis, refresh: Millis, heartbeat: Millis) -> Self {
        let patience = session.max(refresh) + Millis(heartbeat.0.saturating_mul(3));
        Self {
            patience,
            deploy_patience: patience + Millis(heartbeat.0.saturating_mul(DEPLOY_HEARTBEATS)),
            missing_since: BTreeMap::new(),
            unowned_since: BTreeMap::new(),
            unread: BTreeSet::new(),
        }
    }

    /// Records the lanes that are `missing` from their own consumer's live heartbeats. `owned` has the partitions that
    /// any consumer of the group lists.
    pub fn observe(
        &mut self,
        now: Millis,
        missing: &BTreeSet<LaneId>,
        owned: &BTreeSet<TopicPartition>,
        is_rebalancing: bool,
    ) {
        self.unread.retain(|lane| missing.contains(lane));
        if is_rebalancing {
            self.interrupt();
            return;
        }
        let unowned: BTreeSet<_> =
            missing.iter().map(|lane| lane.tp).filter(|tp| !owned.contains(tp)).collect();
        self.missing_since.retain(|lane, _| missing.contains(lane));
        self.unowned_since.retain(|tp, _| unowned.contains(tp));
        for lane in missing {
            let mut due = *self.missing_since.entry(*lane).or_insert(now) + self.deploy_patience;
            if unowned.contains(&lane.tp) {
                due = due.min(*self.unowned_since.entry(lane.tp).or_insert(now) + self.patience);
            }
            if due <= now {
                self.unread.insert(*lane);
            }
        }
    }

    /// Restarts the wait after a failed observation. Unread lanes stay so until a worker lists them.
    pub fn interrupt(&mut self) {
        self.missing_since.clear();
        self.unowned_since.clear();
    }

    /// Returns the lanes to report.
    #[must_use]
    pub fn unread(&self) -> &BTreeSet<LaneId> {
        &self.unread
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use State::{Missing, OtherHandler, Read, Rebalancing};

    #[derive(Clone, Copy, PartialEq)]
    enum State {
        Read,
        Missing,
        /// A member that lacks the lane's handler has the partition.
        OtherHandler,
        Rebalancing,
    }

    /// Returns the times at which the lane is reported, given a session of 45 and a heartbeat every 5.
    fn reported(refresh: u64, history: &[(u64, State)]) -> Vec<u64> {
        let mut coverage = Coverage::new(Millis(45), Millis(refresh), Millis(5));
        let tp = TopicPartition { topic: 0, partition: 0 };
        let mut times = Vec::new();
        for &(now, state) in history {
            let missing = (state != Read).then_some(LaneId { tp, handler: 0 }).into_iter().collect();
            let owned = matches!(state, Read | OtherHandler).then_some(tp).into_iter().collect();
            coverage.observe(Millis(now), &missing, &owned, state == Rebalancing);
            times.extend(coverage.unread().first().map(|_| now));
        }
        times
    }

    #[test]
    fn a_partition_is_reported_after_a_session_and_until_it_is_read() {
        let history =
            [(0, Missing), (59, Missing), (60, Missing), (70, Rebalancing), (80, Missing), (90, Read)];
        assert_eq!(reported(30, &history), [60, 70, 80]);
    }

    #[test]
    fn a_new_partition_may_wait_for_a_metadata_refresh() {
        assert_eq!(reported(300, &[(0, Missing), (314, Missing), (315, Missing)]), [315]);
    }

    #[test]
    fn a_reader_or_a_rebalance_of_any_length_restarts_the_wait() {
        for event in [Read, Rebalancing] {
            let history = [(0, Missing), (60, event), (900, event), (910, Missing), (970, Missing)];
            assert_eq!(reported(30, &history), [970]);
        }
    }

    #[test]
    fn a_member_without_the_handler_is_reported_once_it_outlasts_a_deploy() {
        let history = [(0, OtherHandler), (659, OtherHandler), (660, OtherHandler), (670, Read)];
        assert_eq!(reported(30, &history), [660]);
    }

    #[test]
    fn a_handover_late_in_a_deploy_gets_a_whole_session() {
        let history = [(0, Missing), (10, OtherHandler), (500, Missing), (559, Missing), (560, Missing)];
        assert_eq!(reported(30, &history), [560]);
    }
}
