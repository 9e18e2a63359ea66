use std::collections::BTreeSet;

use super::LogScheduler;
use crate::handler::retry::{self, RetryCause};
use crate::{Action, BatchId, LaneId, Millis, ReassignReason, Save, Saved, SavedResult};

impl<R: Clone> LogScheduler<R> {
    /// Requests a save if one is due.
    pub(crate) fn save(&mut self, actions: &mut Vec<Action<R>>) {
        self.select_unsaved();
        if !self.saves.is_idle() {
            return;
        }
        if self.now >= self.saves.confirm_at && !self.partitions.is_empty() {
            self.saves.confirm_at = self.now + self.config.confirm_interval;
            self.select_unconfirmed();
        }
        if !self.saves.is_pending() || !(self.now >= self.saves.not_before || self.must_hurry_save()) {
            return;
        }
        let lanes: BTreeSet<_> = self.saves.touched.union(&self.saves.unconfirmed).copied().collect();
        self.saves.unconfirmed.clear();
        let saves: Vec<_> = lanes.iter().filter_map(|&lane| self.save_of(lane)).collect();
        self.saves.in_flight = saves.iter().map(|save| save.lane).collect();
        self.saves.not_before = self.now + self.config.commit_interval;
        if !saves.is_empty() {
            actions.push(Action::SaveProgress(saves));
        }
    }

    pub(crate) fn progress_saved(&mut self, saved: &[Saved], actions: &mut Vec<Action<R>>) {
        self.saves.in_flight.clear();
        let failed = saved.iter().any(|saved| saved.result == SavedResult::Failed);
        self.saves.failed = if failed { self.saves.failed.saturating_add(1) } else { 0 };
        if failed {
            let wait = retry::delay(
                RetryCause::Environment,
                self.saves.failed,
                self.config.seed,
                BatchId(self.now.0),
            );
            self.saves.not_before = self.now + wait;
        }
        for &Saved { lane, epoch, watermark, result } in saved {
            let current = self.partitions.get_mut(&lane.tp).filter(|partition| partition.epoch == epoch);
            let Some(partition) = current else { continue };
            match result {
                SavedResult::Ok => {
                    if let Some(state) = partition.lane(lane) {
                        state.acknowledge(watermark);
                    }
                }
                SavedResult::Failed => {}
                SavedResult::WentBack => self.reassign(lane.tp, ReassignReason::WentBack, actions),
                SavedResult::Superseded => self.reassign(lane.tp, ReassignReason::Superseded, actions),
            }
            self.saves.touch([lane]);
            self.commits.touch(lane.tp);
        }
    }

    pub(crate) fn next_save(&self) -> Option<Millis> {
        if !self.saves.is_idle() || self.partitions.is_empty() {
            return None;
        }
        let wanted = self.saves.is_pending().then_some(self.saves.not_before);
        Some(wanted.map_or(self.saves.confirm_at, |at| at.min(self.saves.confirm_at)))
    }

    /// Retains the touched lanes that have unsaved progress and no batch about to write it.
    fn select_unsaved(&mut self) {
        let partitions = &self.partitions;
        self.saves.touched.retain(|lane| {
            let state = partitions.get(&lane.tp).filter(|partition| !partition.is_drain_overdue());
            let state = state.and_then(|partition| partition.lane_ref(*lane));
            state.is_some_and(|state| state.is_idle() && state.is_unsaved())
        });
    }

    fn select_unconfirmed(&mut self) {
        for partition in self.partitions.values_mut().filter(|partition| partition.is_open()) {
            for (lane, state) in partition.lanes_mut() {
                if !state.take_confirmed() && state.is_idle() {
                    self.saves.unconfirmed.insert(lane);
                }
            }
        }
    }

    fn save_of(&self, lane: LaneId) -> Option<Save> {
        let partition = self.partitions.get(&lane.tp)?;
        Some(partition.lane_ref(lane)?.save(lane, partition.epoch))
    }

    /// Returns whether a draining partition is waiting for a save, unless the last save failed.
    fn must_hurry_save(&self) -> bool {
        self.saves.failed == 0 && self.saves.touched.iter().any(|lane| self.draining.contains(&lane.tp))
    }
}
