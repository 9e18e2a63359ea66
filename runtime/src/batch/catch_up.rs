//! Executes the steps of [`CatchUp`], which orders a batch and the retries that precede it.

use tokio::time::Instant;

use super::retry::statement;
use super::{BatchRequest, BatchResult, BatchRunner};
use handstamp_flow::Millis;
use handstamp_flow::waiting::{CatchUp, CatchUpBatch, CatchUpStep, MessageResult, RetryPage, RunMode};
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::{Batch, BatchFailure, Disposition, Task};
use handstamp_inbox::failure::CancelCause;
use handstamp_inbox::waiting::retries::{self, EarlierRetries, RetryCursor};

impl<DB: Store> BatchRunner<DB> {
    /// `behind` is the batch's failure, which names the retries.
    pub(super) async fn catch_up(&self, request: BatchRequest<'_>, mut behind: BatchFailure) -> BatchResult {
        let started = Instant::now();
        let now = || Millis::from(started.elapsed());
        let batch = CatchUpBatch {
            rank: request.batch.rank(0),
            messages: request.messages.len(),
            attempt: request.batch.attempt,
            max_batch: self.consumer.waiting_batch_size(),
            is_external: self.consumer.options().lease.is_some(),
            is_suspect: request.crashes.is_some(),
        };
        let mut cursor = None;
        let mut catch_up = CatchUp::new(now(), batch, first_page(&mut behind, &mut cursor));
        let mut result = Err(behind);
        loop {
            match catch_up.step() {
                CatchUpStep::Read(count) => match self.next_page(request, cursor.as_deref_mut(), count).await
                {
                    Ok(page) => catch_up.read(page),
                    // If an external call has applied the message, the next message overtakes the retries instead.
                    Err(failed) => return result.or(Err(failed)),
                },
                CatchUpStep::Overtake(ids) => {
                    match statement(request, retries::overtake(self.connections(), &ids, batch.rank)).await {
                        Ok(()) => catch_up.overtook(now()),
                        Err(failed) => return result.or(Err(failed)),
                    }
                }
                CatchUpStep::Retry(ids) => {
                    let retried = self.retry(request, &catch_up, &ids, Task::Apply).await?;
                    catch_up.retried(now(), retried);
                }
                CatchUpStep::RehearseRetry(id) => {
                    let retried = self.retry(request, &catch_up, &[id], Task::Rehearse).await?;
                    catch_up.retried(now(), retried);
                }
                CatchUpStep::Run(mode) => match self.attempt_as(request, mode).await {
                    Err(failed) if failed.failure.cancel_cause() == Some(CancelCause::Rehearsed) => {
                        catch_up.ran(MessageResult::Rehearsed);
                    }
                    mut ended => {
                        catch_up.ran(match &mut ended {
                            Err(failed) if !failed.earlier_retries.is_empty() => {
                                MessageResult::Behind(first_page(failed, &mut cursor))
                            }
                            Ok(done) if done.dispositions == [Disposition::Applied] => MessageResult::Applied,
                            _ => MessageResult::Other,
                        });
                        result = ended;
                    }
                },
                CatchUpStep::Restart => return Err(BatchFailure::waiting()),
                CatchUpStep::End => return result,
            }
        }
    }

    async fn next_page(
        &self,
        request: BatchRequest<'_>,
        cursor: Option<&mut RetryCursor>,
        count: usize,
    ) -> Result<RetryPage, BatchFailure> {
        let Some(cursor) = cursor else { return Ok(RetryPage::default()) };
        let ids = statement(request, cursor.scheduled(self.connections(), count)).await?;
        Ok(RetryPage { ids, has_more: cursor.has_more() })
    }

    async fn attempt_as(&self, request: BatchRequest<'_>, mode: RunMode) -> BatchResult {
        let task = match mode {
            RunMode::Apply | RunMode::Retry => Task::Apply,
            RunMode::Pass => Task::Pass,
            RunMode::Rehearse => Task::Rehearse,
        };
        let batch = &Batch { task, ..request.batch.clone() };
        self.attempt(BatchRequest { batch, ..request }, self.connections()).await
    }
}

/// Takes the retries that a failure names, and points `cursor` at the rest.
fn first_page(behind: &mut BatchFailure, cursor: &mut Option<Box<RetryCursor>>) -> RetryPage {
    let EarlierRetries { ids, rest } = std::mem::take(&mut behind.earlier_retries);
    *cursor = rest;
    RetryPage { ids, has_more: cursor.as_deref().is_some_and(RetryCursor::has_more) }
}
