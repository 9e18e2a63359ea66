//! Runs one job, and counts a crash against its messages while it does.

use futures_util::future::Either;
use tokio::sync::watch;

use super::feed::{Feed, Items, JobEnd, lock};
use crate::context::stopped;
use handstamp_flow::Outcome;
use handstamp_flow::queue::QueueJob;
use handstamp_inbox::apply::Task;
use handstamp_inbox::failure::{Failure, FailureKind};

pub(super) enum JobResult {
    Ended(JobEnd),
    /// The job did not run, because its messages have these crash counts.
    Suspected(Vec<u32>),
}

pub(super) async fn run<F: Feed>(
    feed: &F,
    job: &QueueJob,
    items: &Items<F>,
    task: Task,
    cancel: watch::Receiver<bool>,
) -> JobResult {
    marked(feed, job, items, task, cancel).await.unwrap_or_else(|failure| {
        let binding = feed.binding();
        lock(&binding.log).attempt_failed(binding.consumer.name(), &binding.name, job.attempt, &failure);
        JobResult::Ended(JobEnd::failed(failure))
    })
}

async fn marked<F: Feed>(
    feed: &F,
    job: &QueueJob,
    items: &Items<F>,
    task: Task,
    cancel: watch::Receiver<bool>,
) -> Result<JobResult, Failure> {
    let isolation = &feed.binding().context.isolation;
    let _turn = tokio::select! {
        biased;
        turn = isolation.read(), if !job.isolated => Either::Left(turn),
        turn = isolation.write(), if job.isolated => Either::Right(turn),
        () = stopped(cancel.clone()) => return Err(Failure::new(FailureKind::Cancelled, "the worker is shutting down")),
    };
    let Some(assumed) = job.crashes else {
        return Ok(JobResult::Ended(feed.run(items, job, task, cancel).await));
    };
    if job.verifies_crashes {
        feed.load_crashes(items).await?;
        let stored: Vec<_> = items.iter().map(|item| item.crashes.get().copied().unwrap_or(0)).collect();
        if stored.iter().any(|crashes| *crashes != assumed) {
            return Ok(JobResult::Suspected(stored));
        }
    }
    if job.park.is_none() {
        feed.set_crashes(items, assumed.saturating_add(1)).await?;
    }
    let end = feed.run(items, job, task, cancel).await;
    let remaining = if matches!(end.outcome, Outcome::Done | Outcome::Skipped) { 0 } else { assumed };
    if let Err(error) = feed.set_crashes(items, remaining).await {
        tracing::debug!(%error, "failed to clear a crash marker");
    }
    Ok(JobResult::Ended(end))
}
