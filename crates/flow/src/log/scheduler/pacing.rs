//! Spaces a handler's small jobs apart while statements queue for a CPU.
//!
//! On a saturated machine, another concurrent transaction only delays the running ones, and its overhead takes the CPU
//! time that they wait for. Fewer and larger transactions then have the lower latency. A backlog is never held back.

use std::time::Duration;

use super::LogScheduler;
use crate::{BatchMode, Millis, SubLaneId};

/// How many times the queueing delay of one round trip a small job waits. A small job has about that many.
const ROUND_TRIPS: u64 = 8;
/// The limit of that wait.
const MAX_GAP: Millis = Millis(10);
/// A job is small if its calls would take fewer microseconds than this on an idle machine.
const SMALL_JOB: u64 = 4_000;

/// Estimates how long a handler's round trips queue, from the duration of BEGIN.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Pacer {
    /// The shortest recent round trip, in microseconds. It rises slowly, in case the database has moved.
    fastest: u64,
    /// The moving average of the round trips, in microseconds.
    usual: u64,
    /// The moving average of a handler call, in microseconds.
    call: u64,
}

impl Pacer {
    /// Records a committed transaction.
    pub(crate) fn observe(&mut self, round_trip: Duration, handlers: Millis, records: usize) {
        // The cap keeps one stall from dominating the average.
        let round_trip = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX).min(MAX_GAP.0 * 1_000);
        // The handlers' time is rounded down, by half a millisecond on average.
        let call = handlers.0.saturating_mul(1_000).saturating_add(500) / records.max(1) as u64;
        if self.fastest == 0 {
            *self = Self { fastest: round_trip, usual: round_trip, call };
        }
        self.fastest = round_trip.min(self.fastest + self.fastest.div_ceil(256));
        self.usual = (15 * self.usual + round_trip) / 16;
        self.call = self.call.saturating_mul(15).saturating_add(call) / 16;
    }

    /// Returns how long after a job's start a small job waits.
    fn gap(self) -> Millis {
        Millis(self.usual.saturating_sub(self.fastest) * ROUND_TRIPS / 1_000).min(MAX_GAP)
    }

    /// Returns the size below which a job is small, or zero if jobs are not spaced.
    pub(crate) fn min_records(self) -> usize {
        let unqueued_call = self.call.saturating_mul(self.fastest) / self.usual.max(1);
        let records = if self.gap() > Millis(0) { SMALL_JOB / unqueued_call.max(1) } else { 0 };
        usize::try_from(records).unwrap_or(usize::MAX)
    }
}

impl<R: Clone> LogScheduler<R> {
    /// Returns the handlers whose ready records are too few for another job, and until when they wait for more.
    pub(crate) fn paced_handlers(&self) -> impl Iterator<Item = ((u16, u16), Millis)> {
        self.admissions.iter().filter_map(|(&handler, admission)| {
            let mut min_records = admission.pacer.min_records();
            if min_records == 0 || admission.mode() != BatchMode::Parallel {
                return None;
            }
            let running =
                self.jobs.values().filter(|job| job.lanes().any(|lane| lane.handler_id() == handler));
            let until = running.map(|job| job.started).max()? + admission.pacer.gap();
            let mut waiting = 0;
            for sub_lane in self.ready.heads().filter(|head| head.lane.handler_id() == handler) {
                min_records = min_records.min(self.shared_limit(sub_lane)?.max_records);
                waiting += self.waiting_records(sub_lane);
                if waiting >= min_records {
                    return None;
                }
            }
            (waiting > 0 && self.now < until).then_some((handler, until))
        })
    }

    /// Removes the next sub-lane that may start a job now.
    pub(crate) fn next_ready(&mut self) -> Option<SubLaneId> {
        let paced: Vec<_> = self.paced_handlers().map(|(handler, _)| handler).collect();
        let next = self.ready.heads().find(|head| !paced.contains(&head.lane.handler_id()))?;
        self.ready.remove_head(next.lane)
    }

    fn waiting_records(&self, SubLaneId { lane, number }: SubLaneId) -> usize {
        let lane = self.partitions.get(&lane.tp).and_then(|partition| partition.lane_ref(lane));
        lane.map_or(0, |lane| lane.waiting_records(number))
    }
}
