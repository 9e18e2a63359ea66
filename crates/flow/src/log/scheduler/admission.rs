//! Holds back the sub-lanes that a pause or a handler's batch mode does not let run now.

use super::LogScheduler;
use super::pending::Admission;
use super::running::Running;
use crate::handler::contention::{Sample, TURN_TIMEOUT};
use crate::{Action, BatchMode, Coordination, LaneId, Millis, SubLaneId};

impl<R: Clone> LogScheduler<R> {
    pub(crate) fn admission(&mut self, lane: LaneId) -> &mut Admission {
        self.admissions.entry(lane.handler_id()).or_default()
    }

    /// Returns the mode that a sub-lane runs in now, or defers it.
    pub(crate) fn admit(&mut self, sub_lane: SubLaneId) -> Option<(BatchMode, Coordination)> {
        let handler = sub_lane.lane.handler_id();
        let admission = self.admissions.entry(handler).or_default();
        let mode = admission.mode();
        if admission.is_paused
            || (admission.uses_snapshot
                && self.jobs.values().flat_map(Running::lanes).any(|lane| lane == sub_lane.lane))
        {
            admission.deferred.push(sub_lane);
            return None;
        }
        if mode == BatchMode::Isolated {
            return Some((mode, Coordination::Independent));
        }
        if mode == BatchMode::Turns {
            let running =
                self.jobs.values().filter(|job| job.lanes().any(|lane| lane.handler_id() == handler));
            if let Some(started) = running.map(|job| job.started).min() {
                admission.turn_deadline = Some(started + TURN_TIMEOUT);
                admission.deferred.push(sub_lane);
                return None;
            }
        }
        Some((mode, admission.policy.coordination()))
    }

    /// Requeues the sub-lanes that waited for a job of this lane's handler.
    pub(crate) fn readmit(&mut self, lane: LaneId) {
        let admission = self.admissions.entry(lane.handler_id()).or_default();
        admission.turn_deadline = None;
        admission.deferred.drain(..).for_each(|sub_lane| self.ready.push(sub_lane));
    }

    pub(crate) fn observe(&mut self, lane: LaneId, sample: Sample) {
        let now = self.config.unix_time + self.now;
        self.admission(lane).policy.observe(now, sample);
    }

    /// Advances each handler's policy, and reports changes of mode.
    pub(crate) fn update_modes(&mut self, actions: &mut Vec<Action<R>>) {
        let now = self.config.unix_time + self.now;
        for (&(topic, handler), admission) in &mut self.admissions {
            if admission.turn_deadline.take_if(|deadline| *deadline <= self.now).is_some() {
                admission.policy.turn_overran(now);
            }
            admission.policy.tick(now);
            let mode = admission.mode();
            if std::mem::replace(&mut admission.reported, mode) != mode {
                admission.turn_deadline = None;
                admission.deferred.drain(..).for_each(|sub_lane| self.ready.push(sub_lane));
                actions.push(Action::BatchMode { topic, handler, mode });
            }
        }
    }

    pub(crate) fn next_turn_deadline(&self) -> Option<Millis> {
        self.admissions.values().filter_map(|admission| admission.turn_deadline).min()
    }
}
