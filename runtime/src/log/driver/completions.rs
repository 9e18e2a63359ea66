//! Handles the results of spawned tasks.

use super::{Driver, Membership};
use crate::batch::BatchResult;
use crate::error::WorkerError;
use crate::log::completion::Completion;
use crate::log::running::RunningBatch;
use handstamp_flow::{BatchId, Event, Saved, SavedResult};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{BatchFailure, summarise};
use handstamp_inbox::failure::FailureKind;

impl<DB: Store> Driver<DB> {
    pub(super) fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Batch(batch, result) => self.batch_ended(batch, &result),
            Completion::Saved(saved) => {
                self.report_saves(&saved);
                self.step(Event::ProgressSaved { saved });
            }
            Completion::Committed(offsets, result) => {
                self.reporter.committed(&offsets, result.as_ref().err());
                self.step(Event::Committed { offsets, ok: result.is_ok() });
            }
            Completion::Admission(verdict) => self.admission_checked(verdict),
            Completion::OtherMembers(members) => {
                if self.membership == Membership::Joining || self.awaits_vacancy {
                    self.reporter.waiting_for_group(members);
                }
            }
            Completion::ForeignGroup => self.leave(),
            Completion::Resolved(resolved) => self.resolved(resolved),
            Completion::Wedged => self.wedged(),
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

    fn batch_ended(&mut self, id: BatchId, result: &BatchResult) {
        let Some(batch) = self.running.remove(&id) else { return };
        let (outcome, report) = summarise(result, batch.records.len());
        if let Some(failed) = self.reporter.batch_ended(&batch, result) {
            self.batch_failed(&batch, failed);
        }
        self.step(Event::Finished { batch: id, outcome, report });
    }

    /// Keeps the failure for the record's dead letter, or as the error that stops the worker.
    fn batch_failed(&mut self, batch: &RunningBatch, failed: &BatchFailure) {
        if !batch.is_shared {
            self.failures.record((batch.tp, batch.sub_lane), batch.records[failed.at].1, failed);
        }
        let consumer = self.handlers.consumer(batch.tp.topic);
        match failed.failure.kind() {
            FailureKind::TransactionEnded => self.shutdown.fail(WorkerError::TransactionEnded {
                consumer: consumer.name().to_owned(),
                handler: consumer.registration(None, &[]).handler.to_owned(),
                error: failed.failure.to_string(),
            }),
            FailureKind::Configuration => {
                self.shutdown.fail(WorkerError::Configuration(failed.failure.to_string()));
            }
            _ => {}
        }
    }

    fn report_saves(&self, saved: &[Saved]) {
        // A partition that we no longer own has no row, so its failed save is not a database error.
        let has_failed =
            |save: &Saved| save.result == SavedResult::Failed && self.rows.get(save.tp, save.epoch).is_some();
        if saved.iter().any(has_failed) {
            self.reporter.save_failed();
        } else if saved.iter().any(|save| save.result == SavedResult::Ok) {
            self.reporter.saved();
        }
    }
}
