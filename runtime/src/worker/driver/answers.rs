use std::sync::Arc;

use super::{Driver, Running};
use crate::worker::completion::{Completion, Ended};
use crate::worker::notice::Notice;
use crate::worker::{WorkerError, jobs};
use handstamp_flow::{Event, JobId, JobReport, LaneId, Millis, Offset, Saved, SavedResult};
use handstamp_inbox::apply::{Disposition, JobDone, JobFailure};
use handstamp_inbox::failure::FailureKind;
use handstamp_inbox::store::Store;
use handstamp_ops::metrics::Reopened;

/// Handles the results of spawned tasks.
impl<DB: Store> Driver<DB> {
    pub(super) fn answered(&mut self, answer: Completion) {
        match answer {
            Completion::Job(job, ended) => self.job_ended(job, ended),
            Completion::Saved(saved) => {
                self.progress_saved(&saved);
                self.step(Event::ProgressSaved { saved });
            }
            Completion::Committed(offsets, result) => {
                self.access_committed(&result);
                self.log.committed(result.as_ref().err());
                self.metrics.committed(result.is_ok());
                let positions = offsets.iter().map(|(tp, _, next)| self.position(*tp, next.0));
                self.observers.notify(&Notice::OffsetsCommitted {
                    group: Arc::clone(&self.group),
                    offsets: positions.collect(),
                    error: result.as_ref().err().map(ToString::to_string),
                });
                self.step(Event::Committed { offsets, ok: result.is_ok() });
            }
            Completion::Opened(opened) => self.opened(opened),
            Completion::TopicIds(ids) => self.compare_topic_ids(&ids),
            Completion::AccessProbed(hidden) => self.access_probed(hidden.as_deref()),
            Completion::OffsetOutOfRange(off) => {
                self.metrics.reopened(Reopened::OffsetOutOfRange, off.len());
                self.open_again(off);
            }
            Completion::Probed(probes) => self.probed(probes),
        }
    }

    pub(super) fn job_ended(&mut self, id: JobId, ended: Ended) {
        let Some(running) = self.running.remove(&id) else { return };
        let outcome = jobs::outcome(&ended);
        let (processed, sharing) = match &ended {
            Ok(done) => (done.dispositions.len(), done.sharing),
            Err(failed) => (running.offsets.len(), failed.sharing),
        };
        self.metrics.ran(running.lane, processed, running.started.elapsed());
        let ending = JobReport {
            left_state: sharing.left_state.is_some(),
            uses_snapshot: sharing.uses_snapshot,
            conflict: sharing.conflict,
            turn_wait: sharing.turn_wait.map(Millis::from),
            saw_fallback: sharing.saw_fallback,
            postponed: running.offsets.len() - processed,
            ..JobReport::default()
        };
        let ending = match ended {
            Ok(done) => {
                self.metrics.done(running.lane, &done);
                for value in &done.unusable {
                    self.log.unusable(self.consumer(running.lane).name(), value);
                }
                // A job without a transaction proves nothing about the database's health.
                if !done.times.commit.is_zero() {
                    self.health.database_works();
                }
                let JobDone { dispositions, parked, given_up, blocked, quoted, times, .. } = done;
                let applied =
                    dispositions.iter().filter(|disposition| **disposition == Disposition::Applied).count();
                let at = running.offsets.iter().zip(&dispositions);
                let at = at.filter(|(_, disposition)| **disposition == Disposition::Parked);
                for ((offset, _), (reason, error)) in at.zip(parked) {
                    let position = self.position(running.lane.tp, offset.0);
                    self.log.parked(self.consumer(running.lane).name(), &position, reason, &error);
                }
                if quoted > 0 {
                    self.log.quoted(self.consumer(running.lane).name());
                }
                for (offset, disposition) in running.offsets.iter().zip(dispositions) {
                    self.dealt_with(running.lane, *offset, disposition);
                }
                let handlers = Millis::from(times.handlers);
                JobReport { handlers, applied, parked: given_up, waiting: blocked, ..ending }
            }
            Err(failed) => {
                let retry_after = failed.failure.retry_after().map(Millis::from);
                let JobFailure { in_handler, culprit, .. } = failed;
                self.job_failed(&running, failed);
                JobReport { retry_after, in_handler, culprit, ..ending }
            }
        };
        self.step(Event::Finished { job: id, outcome, ending });
    }

    fn progress_saved(&mut self, saved: &[Saved]) {
        // A partition that we no longer own has no row, so its failed save is not a database error.
        let failed =
            |one: &Saved| one.result == SavedResult::Failed && self.row(one.lane, one.epoch).is_some();
        if saved.iter().any(failed) {
            self.metrics.save_failed();
            self.health.database_failed(&"progress was not written");
        } else if saved.iter().any(|one| one.result == SavedResult::Ok) {
            self.health.database_works();
        }
    }

    fn dealt_with(&mut self, lane: LaneId, offset: Offset, disposition: Disposition) {
        let (consumer, position) = (self.consumer(lane).name(), self.position(lane.tp, offset.0));
        self.log.done(consumer, &position, disposition);
        if disposition == Disposition::Parked {
            self.parked.notify_one();
        }
        self.observers.notify(&Notice::Done { consumer, position, disposition });
    }

    fn job_failed(
        &mut self,
        running: &Running,
        JobFailure { at, failure, in_handler, sharing, .. }: JobFailure,
    ) {
        let Running { lane, sub_lane, offsets, attempt, .. } = running;
        let Some(&offset) = offsets.get(at) else { return };
        let (consumer, position) = (self.consumer(*lane), self.position(lane.tp, offset.0));
        let (kind, name) = (failure.kind(), consumer.name());
        if let Some(state) = sharing.left_state {
            return self.batch_modes[usize::from(lane.tp.topic)][usize::from(lane.handler)].left_state(state);
        }
        let alone = offsets.len() == 1;
        if !alone && (sharing.conflict || matches!(kind, FailureKind::Handler | FailureKind::Rejected)) {
            // This does not count as an attempt. The scheduler splits the batch, and the failure is reported once the
            // message runs alone.
            self.metrics.split(*lane);
            return self.log.batch_failed(name, &position, offsets.len(), &failure);
        }
        self.metrics.failed(*lane, kind);
        if matches!(kind, FailureKind::Environment | FailureKind::CommitUnknown) {
            self.health.database_failed(&failure);
        }
        self.failures.note((*lane, *sub_lane), offset, &failure, in_handler);
        self.log.failed(name, &position, *attempt, &failure);
        let error = failure.to_string();
        if kind == FailureKind::TransactionEnded {
            self.parked.notify_one();
        }
        if matches!(kind, FailureKind::TransactionEnded | FailureKind::Configuration) {
            self.stopped.get_or_insert_with(|| match kind {
                FailureKind::TransactionEnded => WorkerError::TransactionEnded {
                    consumer: name.to_owned(),
                    handler: consumer.registration(None, &[]).handler.to_owned(),
                    error: error.clone(),
                },
                _ => WorkerError::Configuration(error.clone()),
            });
        }
        self.observers.notify(&Notice::Failed { consumer: name, position, kind, error, attempt: *attempt });
    }
}
