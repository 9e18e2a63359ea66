//! Runs the retries that precede a message, and then the message. [`CatchUp`] makes the decisions.

use std::time::Duration;

use tokio::time::Instant;

use super::{CrashStore, HeldJob, HeldMessage, JobRequest, JobResult, JobRunner, ParkRequest};
use crate::context::until_abandoned;
use handstamp_core::source::async_trait;
use handstamp_flow::held::{CatchUp, CatchUpStep, RetryResult, recall_rest};
use handstamp_flow::{Coordination, MAX_CRASHES, Millis};
use handstamp_inbox::apply::{Disposition, Job, JobFailure, Task, Tenure};
use handstamp_inbox::failure::{Failure, FailureKind, Reason, report};
use handstamp_inbox::store::{Store, queues, retries};

/// How long a job runs retries before it returns to its scheduler, which may have been paused or have other work.
const MAX_DURATION: Duration = Duration::from_secs(1);

impl<DB: Store> JobRunner<DB> {
    pub(super) async fn catch_up(&self, request: JobRequest<'_>, earlier: Vec<i64>) -> JobResult {
        let batch = if request.crashes.is_some() { 1 } else { self.consumer.held_batch() };
        let mut catch_up = CatchUp::new(earlier, batch);
        let deadline = Instant::now() + MAX_DURATION;
        let rank = request.job.rank(0);
        let is_leased = self.consumer.options().lease.is_some();
        loop {
            let result = match catch_up.step() {
                CatchUpStep::Run => return self.attempt(request, self.connections()).await,
                CatchUpStep::Retry(ids) => match self.retry(request, &ids).await? {
                    Some(result) => result,
                    // The claim now finds only the retries that were never overtaken.
                    None => match self.attempt(request, self.connections()).await {
                        Err(failed) if !failed.earlier_retries.is_empty() => {
                            catch_up = CatchUp::new(failed.earlier_retries, batch);
                            continue;
                        }
                        result => return result,
                    },
                },
                CatchUpStep::Overtake(id) => {
                    statement(request, retries::overtake(self.connections(), &[id], rank)).await?;
                    self.consumer.pass_overtaken_for(recall_rest(Millis(0)).into());
                    RetryResult::Finished(1)
                }
                // An external call cannot be rolled back, so the next retry must be the first to overtake.
                CatchUpStep::Rehearse
                    if is_leased && self.next_retry_ends(request, catch_up.remaining()).await? =>
                {
                    RetryResult::KeepsFailing
                }
                CatchUpStep::Rehearse => {
                    let job = &Job { task: Task::Rehearse, ..request.job.clone() };
                    match self.attempt(JobRequest { job, ..request }, self.connections()).await {
                        Err(failed) if failed.sharing.was_rehearsed => catch_up.rehearsed(),
                        // It made an external call. If this statement fails, the next message repeats it.
                        Ok(done) if done.dispositions == [Disposition::Applied] => {
                            let overtake = retries::overtake(self.connections(), catch_up.remaining(), rank);
                            let _failed = statement(request, overtake).await;
                            return Ok(done);
                        }
                        result => return result,
                    }
                    continue;
                }
            };
            catch_up.retried(result);
            if matches!(result, RetryResult::Finished(_)) && deadline <= Instant::now() {
                return Err(JobFailure::waiting());
            }
        }
    }

    async fn next_retry_ends(&self, request: JobRequest<'_>, retries: &[i64]) -> Result<bool, JobFailure> {
        let Some(next) = retries.get(1..2) else { return Ok(false) };
        Ok(self.retry(request, next).await? == Some(RetryResult::Finished(1)))
    }

    /// Runs retries whether or not a worker has leased them: their unit's lock keeps the two apart. An error ends the job.
    /// Returns `None` if a retry that was overtaken before still fails.
    async fn retry(&self, request: JobRequest<'_>, ids: &[i64]) -> Result<Option<RetryResult>, JobFailure> {
        let rank = request.job.rank(0);
        let letters =
            statement(request, retries::load(self.connections(), ids, rank.recalling(true))).await?;
        let loaded: Vec<_> =
            letters.into_iter().map(|letter| HeldMessage::new(&self.consumer, letter)).collect();
        let result = self.run_retries(request, ids, &loaded.iter().collect::<Vec<_>>()).await;
        let was_overtaken = ids.len() == 1 && loaded.iter().any(|held| !held.letter.rank.precedes(rank));
        if was_overtaken && !matches!(result, Ok(RetryResult::Finished(_))) {
            self.consumer.pass_overtaken_for(recall_rest(Millis(0)).into());
            return Ok(None);
        }
        result.map(Some)
    }

    async fn run_retries(
        &self,
        request: JobRequest<'_>,
        ids: &[i64],
        messages: &[&HeldMessage],
    ) -> Result<RetryResult, JobFailure> {
        let Some(&first) = messages.first() else { return Ok(RetryResult::Finished(ids.len())) };
        // If the job is suspected of crashing the process, the retry may be the real cause.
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
        let job = HeldJob::new(&self.consumer, messages, Tenure::Preceding, Coordination::Independent);
        let crashes = suspect.as_ref().map(|suspect| suspect as &dyn CrashStore);
        let result = self.attempt(job.request(crashes, request.cancel), self.connections()).await;
        self.held_job_ended(&job, &result);
        let failed = match result {
            Ok(done) => {
                let left = messages.get(done.dispositions.len()).map_or(i64::MAX, |next| next.letter.id);
                return Ok(RetryResult::Finished(ids.partition_point(|id| *id < left)));
            }
            Err(failed) => failed,
        };
        let rest = Duration::from(recall_rest(job.elapsed().into()));
        self.consumer.pass_overtaken_for(rest.max(failed.failure.retry_after().unwrap_or_default()));
        let retry_after = self.rest_unit(&job, &failed, request.job.rank(0).id, request.cancel).await;
        match (failed.failure.kind(), failed.failure.reason()) {
            (FailureKind::TransactionEnded, _) => {
                statement(request, self.park_in_doubt(messages, &failed.failure)).await?;
                Ok(RetryResult::Finished(ids.len()))
            }
            (FailureKind::Superseded, _) => Ok(RetryResult::Finished(0)),
            _ if ids.len() > 1 => Ok(RetryResult::Failed),
            (_, Some(Reason::Early)) => Ok(RetryResult::Finished(1)),
            (_, Some(reason)) => {
                let park = ParkRequest { reason, error: &report(&failed.failure), attempts: 0, retry_after };
                let will_retry = statement(request, self.park(first, park)).await?;
                Ok(if will_retry { RetryResult::Failed } else { RetryResult::Finished(1) })
            }
            // A retry that keeps hitting a lock, or lacks its schema, must not stop its unit.
            (FailureKind::Environment, _) if failed.in_handler => Ok(RetryResult::Failed),
            _ if failed.failure.is_registry_outage() => Ok(RetryResult::Failed),
            _ if failed.sharing.is_behind_stored => Err(failed),
            _ => Err(JobFailure::elsewhere(failed.failure)),
        }
    }
}

async fn statement<T>(
    request: JobRequest<'_>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, JobFailure> {
    until_abandoned(request.cancel, work).await.map_err(JobFailure::elsewhere)
}

/// Counts a retry's crashes apart from its row, whose count belongs to the worker that leases it.
struct RetryCrashes<'a, DB: Store> {
    runner: &'a JobRunner<DB>,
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

    async fn unmark(&self, _: &JobResult) -> Result<(), Failure> {
        self.set(0).await
    }

    fn is_isolated(&self) -> bool {
        false
    }
}
