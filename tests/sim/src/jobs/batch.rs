//! Runs the batch of one job: the checks before its call, the call, and its write or dead letter.

use handstamp_flow::queue::{QueueBatch, QueueEvent};
use handstamp_flow::waiting::ParkCause;
use handstamp_flow::{BatchReport, CallDecision, CallEnd, CallHistory, Millis, Outcome};

use super::permits::{PermitRequest, PermitStep, take_tenant_permit};
use super::process::{Job, Process, ROUND_TRIP};
use super::scenario::Fault;
use super::table::Row;
use super::world::Environment;
use crate::check::Checked;

/// The delay of a dead letter's scheduled retry.
const RETRY_DELAY: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Beginning,
    Asking(PermitRequest),
    Calling,
}

impl Process {
    fn job(&mut self, batch: &QueueBatch) -> &mut Job {
        self.jobs.get_mut(&batch.tickets[0]).expect("a running job is in flight")
    }

    fn finish(&mut self, batch: &QueueBatch, outcome: Outcome, report: BatchReport) {
        self.events.push_back(QueueEvent::Finished { batch: batch.id, outcome, report });
    }

    /// Ends a batch's stage.
    pub(super) fn advance(&mut self, env: &mut Environment, batch: QueueBatch, stage: Stage) -> Checked {
        let (row, options) = (self.job(&batch).row.clone(), env.scenario.options);
        let fault = env.scenario.fault_of(env.now, &row);
        let history = CallHistory { open: row.open_calls, ..CallHistory::default() };
        if stage == Stage::Calling {
            self.call_ended(env, &batch, &row)?;
        } else if let Stage::Asking(request) = stage {
            let step = self.continue_request(env, request);
            self.follow_request(env, batch, &row, step);
        } else if !self.job(&batch).is_leased {
            self.finish(&batch, Outcome::Skipped, BatchReport::default());
        } else if batch.park.is_some() {
            self.park(env, &batch, &row)?;
        } else if fault == Fault::Lock {
            self.batches.insert((env.scenario.fault_time.end, batch.id), (batch, stage));
        } else if options.is_external && !self.phase.allows_new_calls() {
            self.finish(&batch, Outcome::Cancelled, BatchReport::default());
        } else if env.scenario.is_paced && !self.job(&batch).has_permit {
            env.calls.asked(&row);
            let step = self.request_permit(env);
            self.follow_request(env, batch, &row, step);
        } else if let Some(wait) = take_tenant_permit(env, &row) {
            self.batches.insert((env.now + wait, batch.id), (batch, stage));
        } else if options.has_rate_limit
            && !env.scenario.is_paced
            && fault == Fault::None
            && env.random.chance(30)
        {
            env.calls.ended(env.now, &row);
            self.follow_request(env, batch, &row, PermitStep::Missed);
        } else if history.evaluate(env.scenario.on_unknown, false) == CallDecision::Park {
            self.fail(env.now, &batch, &row, Some(ParkCause::Unknown), false);
        } else {
            if options.is_external {
                self.harm.may_start(env.now, &row)?;
            }
            env.calls.started(env.now, &env.scenario, &env.table, &row)?;
            env.table.row(row.id).open_calls += u32::from(options.is_external);
            let took = if fault == Fault::Outage { ROUND_TRIP } else { env.scenario.call_time_of(&row) };
            self.batches.insert((env.now + took, batch.id), (batch, Stage::Calling));
        }
        Ok(())
    }

    fn follow_request(&mut self, env: &mut Environment, batch: QueueBatch, row: &Row, step: PermitStep) {
        match step {
            PermitStep::Until(at, request) => {
                self.batches.insert((at, batch.id), (batch, Stage::Asking(request)));
            }
            PermitStep::Granted => {
                self.job(&batch).has_permit = true;
                self.batches.insert((env.now, batch.id), (batch, Stage::Beginning));
            }
            PermitStep::Missed => {
                self.give_back(env, row);
                self.finish(&batch, Outcome::Skipped, BatchReport::default());
            }
        }
    }

    fn call_ended(&mut self, env: &mut Environment, batch: &QueueBatch, row: &Row) -> Checked {
        env.calls.ended(env.now, row);
        let fault = env.scenario.fault_of(env.now, row);
        let end = match fault {
            Fault::Outage | Fault::Rejections => CallEnd::Other,
            Fault::Writes => CallEnd::Unrecorded,
            _ => CallEnd::Recorded,
        };
        if self.unrecorded.trips(end, row.open_calls > 0) {
            self.events.push_back(QueueEvent::Paused(true));
        }
        if end == CallEnd::Other {
            env.table.row(row.id).open_calls = row.open_calls;
        }
        match fault {
            Fault::Outage => {
                self.harm.failed(env.now, row.is_retry())?;
                self.fail(env.now, batch, row, None, false);
            }
            Fault::Rejections => self.fail(env.now, batch, row, Some(ParkCause::Other), false),
            Fault::Writes => {
                self.harm.unrecorded(&env.scenario, row)?;
                let parks = !env.scenario.on_unknown.retries_failed_writes();
                self.fail(env.now, batch, row, parks.then_some(ParkCause::Unknown), true);
            }
            _ => {
                env.table.close(row.id);
                if let Some(next) = self.job(batch).successor.and_then(|next| self.jobs.get_mut(&next)) {
                    next.is_leased = true;
                    env.table.take(env.now, next.row.id);
                }
                let handlers = Millis(env.scenario.call_time_of(row));
                self.dispatcher.committed(1, row.is_retry().into(), handlers);
                self.dispatcher.applied(Millis(env.now), row.as_leased(), handlers);
                self.finish(
                    batch,
                    Outcome::Done,
                    BatchReport { applied: 1, handlers, ..BatchReport::default() },
                );
            }
        }
        Ok(())
    }

    fn fail(
        &mut self,
        now: u64,
        batch: &QueueBatch,
        row: &Row,
        rejection: Option<ParkCause>,
        is_data_error: bool,
    ) {
        let job = self.job(batch);
        (job.successor, job.rejection) = (None, rejection);
        let outcome = if rejection.is_some() { Outcome::Rejected } else { Outcome::Failed };
        let mut report = BatchReport { in_handler: true, is_data_error, ..BatchReport::default() };
        self.dispatcher.failed(Millis(now), row.as_leased(), outcome, &mut report);
        self.finish(batch, outcome, report);
    }

    /// An operator drops each dead letter without a scheduled retry at once, which releases its key.
    fn park(&mut self, env: &mut Environment, batch: &QueueBatch, row: &Row) -> Checked {
        let rejection = self.job(batch).rejection;
        env.calls.ended(env.now, row);
        if rejection.is_some() {
            env.table.close(row.id);
        } else {
            env.table.retry_at(row.id, env.now + RETRY_DELAY, batch.attempt);
            env.table.row(row.id).was_parked = true;
        }
        let cause = rejection.unwrap_or(ParkCause::Other);
        let report = self.dispatcher.park_report(row.as_leased(), cause, rejection.is_none());
        self.finish(batch, Outcome::Done, report);
        if rejection == Some(ParkCause::Other) { self.harm.rejected(&env.scenario) } else { Ok(()) }
    }
}
