//! Runs leased messages, and translates the result for the scheduler.

use std::pin::pin;
use std::sync::Weak;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::timeout;

use super::WaitingFeed;
use super::lease::Lease;
use crate::batch::{CrashStore, ParkRequest, Slot, WaitingBatch};
use crate::context::{StopSignal, lock, stopped, until_abandoned};
use crate::queue::feed::{BatchEnd, Binding, Items};
use handstamp_flow::waiting::ParkCause;
use handstamp_flow::{Coordination, Outcome};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{BatchFailure, Disposition, NextMessage, Tenure};
use handstamp_inbox::failure::{CancelCause, Failure, FailureKind, Reason};
use handstamp_inbox::timers;
use handstamp_inbox::waiting::transitions;

/// How long a batch of stored messages may run. One of them may take hours, and then reruns alone so that other workers
/// can take the rest. A batch without such a message commits in half of this.
const MAX_STORED_BATCH: Duration = Duration::from_secs(1);

impl<DB: Store> WaitingFeed<DB> {
    /// Runs those of a batch's messages that the worker still has the right to. The scheduler drops the others.
    pub(super) async fn apply(
        &self,
        items: &Items<Self>,
        next: Weak<NextMessage>,
        coordination: Coordination,
        crashes: Option<&dyn CrashStore>,
        cancel: &watch::Receiver<bool>,
    ) -> BatchEnd {
        let Binding { consumer, runner, .. } = &self.binding;
        let (mut indexes, mut leases) = (Vec::new(), Vec::new());
        for (index, lease) in items.iter().map(|item| &item.receipt).enumerate() {
            if lease.is_valid() {
                indexes.push(index);
                leases.push(lease);
            } else {
                lease.end_chain();
            }
        }
        let messages: Vec<_> = leases.iter().map(|lease| &lease.waiting).collect();
        let retries = messages.iter().filter(|waiting| waiting.row.was_tried()).count();
        let slot = match messages.len() {
            0 => return BatchEnd::skipped(),
            _ if !self.shares_slots => Slot::Reserved,
            all if retries == all && self.dispatcher().are_retries_failing() => Slot::Failing,
            _ => Slot::Waiting,
        };
        let batch = WaitingBatch::new(consumer, &messages, Tenure::Leased(self.lease), coordination)
            .followed_by(next);
        let result =
            if !self.shares_slots && DB::WRITERS > 1 && messages.len() > 1 && !consumer.takes_batches() {
                let limit = StopSignal::default();
                let limited = limit.subscribe();
                let mut running = pin!(runner.run(batch.request(crashes, &limited), slot));
                tokio::select! {
                    result = &mut running => result,
                    _ = timeout(MAX_STORED_BATCH, stopped(cancel.clone())) => {
                        limit.send();
                        running.await
                    }
                }
            } else {
                runner.run(batch.request(crashes, cancel), slot).await
            };
        runner.waiting_batch_ended(&batch, &result);
        for waiting in &messages {
            waiting.batch_row.leave_place();
        }

        let mut end = BatchEnd::of(&result, messages.len());
        end.report.culprit = end.report.culprit.map(|culprit| indexes[culprit]);
        match result {
            Ok(done) => {
                let now = self.now();
                self.report(|dispatcher| {
                    dispatcher.committed(done.dispositions.len(), retries, batch.elapsed().into());
                    for (waiting, disposition) in messages.iter().zip(&done.dispositions) {
                        if *disposition == Disposition::Applied {
                            dispatcher.applied(now, waiting.row.as_leased(), batch.elapsed().into());
                        }
                    }
                });
                end.report.postponed =
                    indexes.get(done.dispositions.len()).map_or(0, |first| items.len() - first);
            }
            Err(failed) => {
                if let Some(outcome) = self.withdraw(&leases, &failed, cancel).await {
                    return BatchEnd { outcome, cause: end.cause, ..BatchEnd::skipped() };
                }
                if items.len() > 1 {
                    return end;
                }
                runner.back_off_unit(&batch, &failed, cancel).await;
                *lock(&leases[0].retry_after) = failed.failure.retry_after();
                if matches!(end.outcome, Outcome::Failed | Outcome::Rejected) {
                    self.failed(leases[0], &mut end);
                }
            }
        }
        end
    }

    /// Takes a failed batch's messages from the scheduler if it has nothing to decide. Returns the outcome to report then.
    async fn withdraw(
        &self,
        leases: &[&Lease],
        failed: &BatchFailure,
        cancel: &watch::Receiver<bool>,
    ) -> Option<Outcome> {
        let Binding { context, runner, .. } = &self.binding;
        let (failure, row, is_alone) = (&failed.failure, &leases[0].waiting.row, leases.len() == 1);
        let messages: Vec<_> = leases.iter().map(|lease| &lease.waiting).collect();
        let mut outcome = Outcome::Skipped;
        let write = match (failure.kind(), failure.postponed_for()) {
            // Another worker or an operator changed a row. The next lease finds those that can still run.
            (FailureKind::Superseded, _) => self.release(leases, Duration::ZERO).boxed(),
            (FailureKind::TransactionEnded, _) => {
                if messages.iter().any(|waiting| waiting.row.has_reason(Reason::Stored)) {
                    outcome = Outcome::TransactionEnded;
                }
                runner.park_in_doubt(&messages, failure).boxed()
            }
            _ if !is_alone => return None,
            _ if failure.cancel_cause() == Some(CancelCause::RateLimited) => self.give_back(leases).boxed(),
            (_, Some(delay)) if row.is_job() => timers::postpone(&context.pool, row, delay).boxed(),
            (_, Some(_)) => {
                transitions::postpone(&context.pool, row.id, failure.retry_after().unwrap_or_default())
                    .boxed()
            }
            // The handler of a duplicate may run for hours. Waiting for it would occupy a worker, and look like an outage.
            _ if failed.is_behind_peer() => self.release(leases, self.lease).boxed(),
            // Only a failed attempt is deferred, so other waits could fill the buffer.
            _ if failure.reason().is_none() && failure.is_retryable() && !leases[0].step_aside() => {
                self.release(leases, self.lease).boxed()
            }
            // It now waits for earlier versions.
            _ if failure.reason() == Some(Reason::Early) => async { Ok(()) }.boxed(),
            _ => return None,
        };
        let written = until_abandoned(cancel, self.write(write)).await;
        if let Err(failure) = written {
            self.binding.reporter.statement_failed(&failure);
        }
        for lease in leases {
            lease.end_chain();
        }
        self.binding.runner.waiting.added.notify_one();
        Some(outcome)
    }

    /// Handles a message's failed attempt, after which the scheduler defers or parks it.
    fn failed(&self, lease: &Lease, end: &mut BatchEnd) {
        lease.end_chain();
        if self.dispatcher().failed(self.now(), lease.waiting.row.as_leased(), end.outcome, &mut end.report) {
            self.shared.changed.notify_one();
        }
    }

    pub(super) async fn park(
        &self,
        lease: &Lease,
        reason: Reason,
        error: String,
        attempts: u32,
    ) -> Result<BatchEnd, Failure> {
        lease.end_chain();
        let retry_after = *lock(&lease.retry_after);
        let request = ParkRequest { reason, error: &error, attempts, retry_after };
        let will_retry = self.binding.runner.park(&lease.waiting, request).await?;
        let cause = match reason {
            Reason::Filter => ParkCause::Filter,
            Reason::Unknown => ParkCause::Unknown,
            _ => ParkCause::Other,
        };
        let report = self.dispatcher().park_report(lease.waiting.row.as_leased(), cause, will_retry);
        Ok(BatchEnd { outcome: Outcome::Done, report, cause: Some((reason, error)) })
    }
}
