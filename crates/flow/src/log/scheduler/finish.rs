//! Applies a job's outcome to the sub-lanes that it served.

use super::LogScheduler;
use super::running::{Running, RunningPart};
use super::sharing::COOLDOWN;
use crate::handler::contention::Sample;
use crate::handler::retry::RetryDecision;
use crate::handler::sizer::JobTimes;
use crate::log::lane::Lane;
use crate::log::sub_lane::CommittedJob;
use crate::{
    Action, JobId, JobReport, LaneId, Millis, Offset, Outcome, ReassignReason, StopReason, SubLaneId,
};

impl<R: Clone> LogScheduler<R> {
    pub(crate) fn finished(
        &mut self,
        id: JobId,
        outcome: Outcome,
        report: JobReport,
        actions: &mut Vec<Action<R>>,
    ) {
        let Some(mut job) = self.jobs.remove(&id) else { return };
        let Some((lane, offset)) = job.record(report.culprit.unwrap_or(0)).or_else(|| job.record(0)) else {
            return;
        };
        job.postpone(report.postponed);
        let took =
            JobTimes { all: Millis(self.now.0.saturating_sub(job.started.0)), handlers: report.handlers };
        for part in &job.parts {
            self.busy.remove(&part.sub_lane);
            self.saves.touch([part.sub_lane.lane]);
            self.commits.touch(part.sub_lane.lane.tp);
        }
        self.readmit(lane);
        self.admission(lane).leaves_state |= report.left_state;
        self.admission(lane).uses_snapshot |= report.uses_snapshot;

        let stop = match outcome {
            Outcome::TransactionEnded => Some(StopReason::TransactionEnded { lane, offset }),
            Outcome::Misconfigured => Some(StopReason::Misconfigured { lane, offset }),
            _ => None,
        };
        if let Some(reason) = stop {
            for part in &job.parts {
                if let Some(state) = self.current(part) {
                    state.halt(part.sub_lane.number);
                }
            }
            return self.stop(reason, actions);
        }
        let (is_shared, records) = (job.parts.len() > 1, job.records());
        if is_shared && job.deadline.is_none() && report.in_handler {
            self.admission(lane).shares_from = self.now + COOLDOWN;
        }
        job.parts.retain(|part| {
            let is_current = self.current(part).is_some();
            if !is_current {
                self.requeue(part.sub_lane);
            }
            is_current
        });
        let Some(first) = job.parts.first() else { return };
        match outcome {
            Outcome::Done | Outcome::Skipped => {
                let committed = CommittedJob { records, took, report };
                self.succeeded(&job, outcome, committed, (lane, offset), actions);
            }
            // The failure may belong to any of the partitions, and recurs in that one's own job.
            _ if is_shared => {
                for part in &job.parts {
                    if let Some(state) = self.current(part) {
                        state.shared_job_failed(part.sub_lane.number, outcome, records);
                    }
                    self.schedule(part.sub_lane);
                }
            }
            Outcome::WentBack => return self.reassign(lane.tp, ReassignReason::WentBack, actions),
            Outcome::Superseded => return self.reassign(lane.tp, ReassignReason::Superseded, actions),
            _ => self.failed(first.sub_lane, id, &first.offsets, outcome, report, actions),
        }
        if report.conflict {
            self.observe(lane, Sample { committed: 0, took, has_backlog: true, saw_fallback: false });
        }
    }

    /// Returns a part's lane, unless its epoch has ended.
    fn current(&mut self, part: &RunningPart) -> Option<&mut Lane> {
        let lane = part.sub_lane.lane;
        self.partitions.get_mut(&lane.tp).filter(|partition| partition.epoch == part.epoch)?.lane(lane)
    }

    /// `lane` and `offset` name the record to report if the job reaches the park limit.
    fn succeeded(
        &mut self,
        job: &Running,
        outcome: Outcome,
        committed: CommittedJob,
        (lane, offset): (LaneId, Offset),
        actions: &mut Vec<Action<R>>,
    ) {
        let CommittedJob { records, took, report } = committed;
        let (mut has_backlog, mut limit, mut pauses) = (false, None, false);
        for RunningPart { sub_lane, offsets, watermark, .. } in &job.parts {
            let Some(partition) = self.partitions.get_mut(&sub_lane.lane.tp) else { continue };
            if let Some(state) = partition.lane(sub_lane.lane) {
                (limit, pauses) = (state.park_limit, state.pauses_at_limit);
            }
            let acknowledged = (outcome == Outcome::Done).then_some(*watermark);
            let freed = partition.finished(*sub_lane, offsets, committed, acknowledged);
            self.end_isolation();
            self.free(freed, actions);
            self.apply_backpressure(sub_lane.lane.tp, actions);
            has_backlog |= self.schedule(*sub_lane);
        }
        self.observe(
            lane,
            Sample { committed: records as u64, took, has_backlog, saw_fallback: report.saw_fallback },
        );
        self.admission(lane).pacer.observe(report.round_trip, report.handlers, records);
        self.applied(lane, report, job.attempt > 1, actions);
        // The few records that an open breaker releases must not end the worker in a long outage.
        let limit = limit.filter(|_| job.attempt == 1 || !self.is_circuit_open(lane));
        let tried = records.saturating_sub(report.blocked);
        let limiter = self.park_limiters.entry(lane.handler_id()).or_default();
        let trips = limit.is_some_and(|limit| limiter.trips(tried, report.towards_park_limit(pauses), limit));
        if trips && pauses {
            self.set_paused(lane.handler_id(), true);
            actions.push(Action::ParkLimitReached { lane });
        } else if trips {
            self.stop(StopReason::TooManyParked { lane, offset }, actions);
        }
    }

    fn failed(
        &mut self,
        sub_lane: SubLaneId,
        job: JobId,
        offsets: &[Offset],
        outcome: Outcome,
        report: JobReport,
        actions: &mut Vec<Action<R>>,
    ) {
        let (seed, now) = (self.config.seed, self.now);
        let SubLaneId { lane, number } = sub_lane;
        let Some(partition) = self.partitions.get_mut(&lane.tp) else { return };
        let open = partition.is_open();
        let Some(state) = partition.lane(lane) else { return };
        let is_held = if let (Outcome::Failed, [offset], Some((attempt, attempts))) =
            (outcome, offsets, state.guarded_attempt(number).filter(|_| !report.is_data_error))
        {
            self.circuits.entry(lane.handler_id()).or_default().breaker.failed(
                now,
                (lane, *offset),
                attempt,
                attempts,
            )
        } else {
            false
        };
        let next = if is_held {
            state.hold(number, report)
        } else {
            state.failed(number, offsets, outcome, report, seed, job)
        };
        let delay = match next {
            RetryDecision::Probe => {
                if open {
                    state.wait_until(number, Some(now), Millis(u64::MAX));
                    self.circuits.entry(lane.handler_id()).or_default().held.push_back(sub_lane);
                }
                return;
            }
            RetryDecision::After(delay) => delay,
            RetryDecision::Stop => {
                state.halt(number);
                let offset = offsets.first().copied().unwrap_or(Offset(0));
                return self.stop(StopReason::GivenUp { lane, offset }, actions);
            }
        };
        if !open {
            return;
        }
        if delay == Millis(0) {
            self.schedule(sub_lane);
        } else {
            state.wait_until(number, (!report.is_behind_stored).then_some(now), now + delay);
            self.waiting.insert((now + delay, sub_lane));
        }
    }
}
