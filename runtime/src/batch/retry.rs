//! Runs scheduled retries ahead of their schedule, inside the batch of a later message.

use super::{BatchRequest, BatchResult, BatchRunner, CrashStore, ParkRequest, WaitingBatch, WaitingMessage};
use crate::context::until_abandoned;
use handstamp_core::source::async_trait;
use handstamp_flow::waiting::{CatchUp, RetryCost, RetryResult};
use handstamp_flow::{Coordination, MAX_CRASHES};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{BatchFailure, Task, Tenure};
use handstamp_inbox::consumers::queues;
use handstamp_inbox::failure::{CancelCause, Failure, FailureKind, Reason, report};
use handstamp_inbox::waiting::retries;

impl<DB: Store> BatchRunner<DB> {
    /// Runs retries whether or not a worker has leased them: their unit's lock keeps the two apart. An error ends the
    /// batch.
    pub(super) async fn retry(
        &self,
        request: BatchRequest<'_>,
        catch_up: &CatchUp,
        ids: &[i64],
        task: Task,
    ) -> Result<RetryResult, BatchFailure> {
        let rows = statement(request, retries::load(self.connections(), ids)).await?;
        let loaded: Vec<_> = rows.into_iter().map(|row| WaitingMessage::new(&self.consumer, row)).collect();
        let messages: Vec<_> = loaded.iter().collect();
        let Some(&first) = messages.first() else { return Ok(RetryResult::Finished(ids.len())) };
        let rank = first.row.rank;
        // If the batch is suspected of crashing the process, the retry may be the real cause.
        let mut suspect = None;
        if request.crashes.is_some() {
            let crashes = statement(request, queues::crashes(self.connections(), self.id, ids)).await?[0];
            let marker = suspect.insert(RetryCrashes { runner: self, ids, crashes });
            if crashes >= MAX_CRASHES
                && let Task::Park { reason, error, attempts } = Task::park_crashed(crashes)
            {
                let park = ParkRequest { reason, error: &error, attempts, retry_after: None };
                statement(request, self.park(first, park)).await?;
                return statement(request, marker.set(0)).await.map(|()| RetryResult::Finished(1));
            }
        }
        let mut retry =
            WaitingBatch::new(&self.consumer, &messages, Tenure::Preceding, Coordination::Independent);
        retry.batch.task = task;
        let crashes = suspect.as_ref().map(|suspect| suspect as &dyn CrashStore);
        let result = self.attempt(retry.request(crashes, request.cancel), self.connections()).await;
        self.waiting_batch_ended(&retry, &result);
        let cost = result.as_ref().err().map(|failed| RetryCost {
            took: retry.elapsed().into(),
            retry_after: failed.failure.retry_after().map(Into::into),
        });
        self.consumer.update_recalls(|budget, now| catch_up.charge(budget, now, rank, cost));
        match self.record_retry(request, ids, &messages, &retry, result).await {
            Err(failed)
                if failed.failure.kind() == FailureKind::Cancelled && !failed.failure.is_behind_waiting() =>
            {
                catch_up.cancelled(rank).ok_or(failed)
            }
            result => result,
        }
    }

    /// Records a failure in the retry's row, and classifies the result.
    async fn record_retry(
        &self,
        request: BatchRequest<'_>,
        ids: &[i64],
        messages: &[&WaitingMessage],
        retry: &WaitingBatch<'_>,
        result: BatchResult,
    ) -> Result<RetryResult, BatchFailure> {
        let failed = match result {
            Ok(done) => {
                let left = messages.get(done.dispositions.len()).map_or(i64::MAX, |next| next.row.id);
                return Ok(RetryResult::Finished(ids.partition_point(|id| *id < left)));
            }
            Err(failed) => failed,
        };
        let failure = RetryResult::Failed(messages[0].row.rank);
        self.back_off_unit(retry, &failed, request.cancel).await;
        let retry_after = failed.failure.retry_after();
        match (failed.failure.kind(), failed.failure.reason()) {
            (FailureKind::TransactionEnded, _) => {
                statement(request, self.park_in_doubt(messages, &failed.failure)).await?;
                Ok(RetryResult::Finished(ids.len()))
            }
            (FailureKind::Superseded, _) => Ok(RetryResult::Finished(0)),
            _ if ids.len() > 1 => Ok(failure),
            (_, Some(Reason::Early)) => Ok(RetryResult::Finished(1)),
            (_, Some(reason)) => {
                let park = ParkRequest { reason, error: &report(&failed.failure), attempts: 0, retry_after };
                let will_retry = statement(request, self.park(messages[0], park)).await?;
                Ok(if will_retry { failure } else { RetryResult::Finished(1) })
            }
            // A retry that keeps hitting a lock, or lacks its schema, must not stop its unit.
            (FailureKind::Environment, _) if failed.in_handler => Ok(failure),
            _ if failed.failure.is_registry_outage() => Ok(failure),
            _ if failed.failure.cancel_cause() == Some(CancelCause::Rehearsed) => Ok(RetryResult::Rehearsed),
            _ if failed.failure.is_behind_waiting() => Err(failed),
            _ => Err(BatchFailure::elsewhere(failed.failure)),
        }
    }
}

pub(super) async fn statement<T>(
    request: BatchRequest<'_>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, BatchFailure> {
    until_abandoned(request.cancel, work).await.map_err(BatchFailure::elsewhere)
}

/// Counts a retry's crashes apart from its row, whose count belongs to the worker that leases it.
struct RetryCrashes<'a, DB: Store> {
    runner: &'a BatchRunner<DB>,
    ids: &'a [i64],
    crashes: u32,
}

impl<DB: Store> RetryCrashes<'_, DB> {
    async fn set(&self, crashes: u32) -> Result<(), Failure> {
        queues::set_crashes(self.runner.connections(), self.runner.id, self.ids, crashes).await
    }
}

#[async_trait]
impl<DB: Store> CrashStore for RetryCrashes<'_, DB> {
    async fn mark(&self) -> Result<(), Failure> {
        self.set(self.crashes + 1).await
    }

    async fn unmark(&self, _: &BatchResult) -> Result<(), Failure> {
        self.set(0).await
    }

    async fn excuse(&self) -> Result<(), Failure> {
        self.set(self.crashes).await
    }

    fn is_isolated(&self) -> bool {
        false
    }
}
