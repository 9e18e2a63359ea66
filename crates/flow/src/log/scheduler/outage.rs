//! Holds the failed records of a handler whose circuit breaker is open.

use super::LogScheduler;
use super::pending::Circuit;
use crate::log::partition::Partition;
use crate::{Action, JobReport, LaneId, Millis};

impl<R: Clone> LogScheduler<R> {
    /// Tells a handler's breaker about a committed job.
    pub(crate) fn applied(
        &mut self,
        lane: LaneId,
        report: JobReport,
        on_retry: bool,
        actions: &mut Vec<Action<R>>,
    ) {
        let Some(Circuit { breaker, .. }) = self.circuits.get_mut(&lane.handler_id()) else { return };
        if report.blocked > 0 {
            breaker.blocked(self.now);
        }
        if report.applied > 0 && breaker.succeeded(report.applied, on_retry) {
            actions.push(Action::RetryParked { lane });
        }
    }

    pub(crate) fn is_circuit_open(&self, lane: LaneId) -> bool {
        self.circuits.get(&lane.handler_id()).is_some_and(|circuit| circuit.breaker.is_open())
    }

    /// Schedules the held sub-lanes that may retry now: one per probe, or all once the breaker has closed.
    pub(crate) fn admit_held(&mut self) {
        for Circuit { breaker, held } in self.circuits.values_mut() {
            while let Some(sub_lane) = held.pop_front_if(|_| breaker.admit(self.now)) {
                self.waiting.insert((self.now, sub_lane));
            }
        }
    }

    pub(crate) fn next_probe(&self) -> Option<Millis> {
        self.circuits
            .values()
            .filter(|circuit| !circuit.held.is_empty())
            .filter_map(|circuit| circuit.breaker.probe_at())
            .min()
    }

    /// Returns the lanes that an open breaker holds back.
    pub(crate) fn circuit_open_lanes(&self) -> Vec<LaneId> {
        let lanes = self.partitions.values().flat_map(Partition::lanes);
        let is_blocking = |id: LaneId| {
            self.circuits.get(&id.handler_id()).is_some_and(|circuit| circuit.breaker.is_blocking(self.now))
        };
        let held =
            lanes.filter(|(id, lane)| self.is_circuit_open(*id) && (lane.is_retrying() || is_blocking(*id)));
        held.map(|(id, _)| id).collect()
    }
}
