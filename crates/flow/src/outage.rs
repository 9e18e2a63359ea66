//! Holds the failed records of a handler whose circuit breaker is open.

use super::pending::Circuit;
use super::scheduler::LogScheduler;
use super::{Action, LaneId, Millis};

impl<R: Clone> LogScheduler<R> {
    /// Records that a handler applied records, and replays what it parked if that ends an outage.
    pub(crate) fn applied(
        &mut self,
        lane: LaneId,
        records: usize,
        on_retry: bool,
        actions: &mut Vec<Action<R>>,
    ) {
        if let Some(circuit) = self.circuits.get_mut(&lane.handler_id()).filter(|_| records > 0) {
            let parked = circuit.breaker.succeeded(records, on_retry);
            actions.extend(parked.into_iter().map(|(lane, offset)| Action::Replay { lane, offset }));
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

    /// Returns the lanes that have a failed record and an open breaker.
    pub(crate) fn paused_lanes(&self) -> Vec<LaneId> {
        let lanes = self.partitions.values().flat_map(super::partition::Partition::lanes);
        lanes.filter(|(id, lane)| self.is_circuit_open(*id) && lane.is_retrying()).map(|(id, _)| id).collect()
    }
}
