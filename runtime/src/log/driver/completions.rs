use std::sync::Arc;

use super::{Driver, Running};
use crate::error::WorkerError;
use crate::log::completion::{Completion, JobResult};
use crate::notice::Notice;
use handstamp_core::message::Position;
use handstamp_flow::{Event, JobId, Offset, Saved, SavedResult};
use handstamp_inbox::apply::{JobFailure, summarise};
use handstamp_inbox::failure::FailureKind;
use handstamp_inbox::store::Store;
use handstamp_ops::job_log::JobInfo;

/// Handles the results of spawned tasks.
impl<DB: Store> Driver<DB> {
    pub(super) fn complete(&mut self, completion: Completion) {
        match completion {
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
            Completion::Resolved(opened) => self.opened(opened),
            Completion::TopicIds(ids) => self.compare_topic_ids(&ids),
            Completion::AccessProbed(hidden) => self.access_probed(hidden.as_deref()),
            Completion::Checked(check, is_intact) => self.checked(check, is_intact),
            Completion::CheckRoundEnded => {
                self.check_rounds -= 1;
                self.start_checks();
            }
            Completion::Probed(probes) => self.probed(probes),
        }
    }

    pub(super) fn job_ended(&mut self, id: JobId, ended: JobResult) {
        let Some(running) = self.running.remove(&id) else { return };
        let Running { lane, ref records, attempt, started, .. } = running;
        let (outcome, report) = summarise(&ended, records.len());
        let (consumer, topic) = (self.consumer(lane).name(), Arc::clone(self.topics.name(lane.tp)));
        let position = |index: usize| Position::new(Arc::clone(&topic), records[index].0, records[index].1.0);
        let job = JobInfo {
            consumer,
            metrics: self.metrics.lane(lane),
            messages: records.len(),
            attempt,
            took: started.elapsed(),
            position: &|index| position(index).to_string(),
        };
        match ended {
            Ok(done) => {
                self.job_log.done(job, &done);
                if !done.parked.is_empty() {
                    self.parked.notify_one();
                }
                for (index, disposition) in done.dispositions.into_iter().enumerate() {
                    self.observers.notify(&Notice::Done { consumer, position: position(index), disposition });
                }
            }
            Err(failed) => {
                if self.job_log.failed(job, &failed) {
                    self.job_failed(&running, position(failed.at), &failed);
                } else if let Some(state) = failed.sharing.left_state {
                    self.batch_modes[usize::from(lane.tp.topic)][usize::from(lane.handler)].left_state(state);
                }
            }
        }
        self.step(Event::Finished { job: id, outcome, report });
    }

    fn progress_saved(&mut self, saved: &[Saved]) {
        // A partition that we no longer own has no row, so its failed save is not a database error.
        let failed =
            |save: &Saved| save.result == SavedResult::Failed && self.row(save.lane, save.epoch).is_some();
        if saved.iter().any(failed) {
            self.metrics.save_failed();
            self.health.database_failed(&"failed to save progress");
        } else if saved.iter().any(|save| save.result == SavedResult::Ok) {
            self.health.database_works();
        }
    }

    fn job_failed(&mut self, running: &Running, position: Position, failed: &JobFailure) {
        let Running { lane, sub_lane, attempt, .. } = running;
        let consumer = self.consumer(*lane);
        let (name, kind, error) = (consumer.name(), failed.failure.kind(), failed.failure.to_string());
        if !running.is_shared {
            self.failures.record((*lane, *sub_lane), Offset(position.offset), failed);
        }
        if kind == FailureKind::TransactionEnded {
            self.parked.notify_one();
        }
        if matches!(kind, FailureKind::TransactionEnded | FailureKind::Configuration) {
            self.error.get_or_insert_with(|| match kind {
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
