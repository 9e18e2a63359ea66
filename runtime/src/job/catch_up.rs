//! Runs the retries that precede a message, and then its job. [`CatchUp`] orders the steps.

use std::time::Duration;

use tokio::time::Instant;

use super::retry::statement;
use super::{JobRequest, JobResult, JobRunner};
use handstamp_flow::held::{CatchUp, CatchUpStep, RetryResult};
use handstamp_inbox::apply::{Disposition, Job, JobFailure, Task};
use handstamp_inbox::store::{Store, retries};

/// How long a job runs retries before it returns to its scheduler, which may have been paused or have other work.
const MAX_DURATION: Duration = Duration::from_secs(1);

impl<DB: Store> JobRunner<DB> {
    /// `behind` is the job's failure, which names the retries.
    pub(super) async fn catch_up(&self, request: JobRequest<'_>, mut behind: JobFailure) -> JobResult {
        let batch = if request.crashes.is_some() { 1 } else { self.consumer.held_batch() };
        let mut catch_up = CatchUp::new(std::mem::take(&mut behind.earlier_retries.ids), batch);
        let deadline = Instant::now() + MAX_DURATION;
        let rank = request.job.rank(0);
        let is_leased = self.consumer.options().lease.is_some();
        // Only a message that has failed is likely to share an overtaken retry's cause, and so needs a rehearsal.
        let passes_at_once = request.job.attempt == 1 || is_leased;
        // The first retry that it has passed, until a later retry has shown that to keep failing too.
        let mut witness = None;
        let mut task = Task::Apply;
        let mut was_overtaken = false;
        loop {
            self.read_more(request, &mut behind, catch_up.wanted(), &mut catch_up).await?;
            let step = catch_up.step();
            if was_overtaken
                && (matches!(step, CatchUpStep::Overtake(_))
                    || (step == CatchUpStep::Rehearse && passes_at_once))
            {
                witness = witness.or(catch_up.remaining().first().copied());
                task = Task::Pass;
                was_overtaken = false;
                behind = match self.attempt_as(request, Task::Pass).await {
                    Err(failed) if !failed.earlier_retries.is_empty() => failed,
                    result => return result,
                };
                catch_up = CatchUp::new(std::mem::take(&mut behind.earlier_retries.ids), batch);
                continue;
            }
            let result = match step {
                CatchUpStep::Run => return self.attempt_as(request, task).await,
                CatchUpStep::Retry(ids) => {
                    witness.take_if(|_| is_leased);
                    let result;
                    (result, was_overtaken) = self.retry_behind(request, &ids, &mut witness).await?;
                    result
                }
                CatchUpStep::Overtake(id) => {
                    statement(request, retries::overtake(self.connections(), &[id], rank)).await?;
                    witness.get_or_insert(id);
                    task = Task::Pass;
                    RetryResult::Finished(1)
                }
                // The scheduler runs the message alone.
                CatchUpStep::Rehearse if request.messages.len() > 1 => return Err(behind),
                // An external call cannot be rolled back, so the next retry must be the first to overtake.
                CatchUpStep::Rehearse
                    if is_leased && self.next_retry_ends(request, catch_up.remaining()).await? =>
                {
                    RetryResult::KeepsFailing
                }
                CatchUpStep::Rehearse => {
                    match self.attempt_as(request, Task::Rehearse).await {
                        Err(failed) if failed.sharing.was_rehearsed => catch_up.rehearsed(),
                        // It made an external call. If a statement fails here, the next message repeats it.
                        Ok(done) if done.dispositions == [Disposition::Applied] => {
                            if self.read_more(request, &mut behind, usize::MAX, &mut catch_up).await.is_ok() {
                                let overtake =
                                    retries::overtake(self.connections(), catch_up.remaining(), rank);
                                let _failed = statement(request, overtake).await;
                            }
                            return Ok(done);
                        }
                        result => return result,
                    }
                    continue;
                }
            };
            catch_up.retried(result);
            if matches!(result, RetryResult::Finished(_))
                && !catch_up.remaining().is_empty()
                && deadline <= Instant::now()
            {
                return Err(behind);
            }
        }
    }

    async fn read_more(
        &self,
        request: JobRequest<'_>,
        behind: &mut JobFailure,
        count: usize,
        catch_up: &mut CatchUp,
    ) -> Result<(), JobFailure> {
        if let Some(rest) = behind.earlier_retries.rest.as_mut().filter(|rest| count > 0 && rest.has_more()) {
            catch_up.extend(statement(request, rest.scheduled(self.connections(), count)).await?);
        }
        Ok(())
    }

    async fn attempt_as(&self, request: JobRequest<'_>, task: Task) -> JobResult {
        let job = &Job { task, ..request.job.clone() };
        self.attempt(JobRequest { job, ..request }, self.connections()).await
    }

    /// Runs retries. They may share the cause of the `witness`, which may just have ended, so the first is rehearsed.
    async fn retry_behind(
        &self,
        request: JobRequest<'_>,
        ids: &[i64],
        witness: &mut Option<i64>,
    ) -> Result<(RetryResult, bool), JobFailure> {
        if let Some(earlier) = *witness {
            match self.retry(request, &ids[..1], Task::Rehearse).await {
                Err(failed) if failed.sharing.was_rehearsed => *witness = None,
                result => return result,
            }
            if self.retry(request, &[earlier], Task::Apply).await?.0 != RetryResult::Failed {
                return Err(JobFailure::waiting());
            }
        }
        self.retry(request, ids, Task::Apply).await
    }

    async fn next_retry_ends(&self, request: JobRequest<'_>, retries: &[i64]) -> Result<bool, JobFailure> {
        let Some(next) = retries.get(1..2) else { return Ok(false) };
        Ok(self.retry(request, next, Task::Apply).await?.0 == RetryResult::Finished(1))
    }
}
