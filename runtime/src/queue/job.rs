//! Runs one job, and counts a crash against its messages while it does.

use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{Semaphore, watch};

use super::feed::{Feed, Items, JobEnd, until_abandoned};
use crate::isolation::Permit;
use handstamp_flow::Outcome;
use handstamp_flow::queue::QueueJob;
use handstamp_inbox::apply::Task;
use handstamp_inbox::failure::Failure;

/// The longest that a handler waits for a rescue.
const RESCUE_WAIT: Duration = Duration::from_secs(5);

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
    // Storing calls no handler, and must not wait for a suspect that may crash the process.
    if job.store.is_some() {
        return JobResult::Ended(feed.run(items, job, task, cancel).await);
    }
    let admission = async {
        let _overdue = tokio::time::timeout(RESCUE_WAIT, feed.binding().context.rescues.closed()).await;
        let slot = OptionFuture::from(feed.slots().map(Semaphore::acquire)).await;
        Ok((slot, Permit::acquire(job.isolated).await))
    };
    let leave = async {
        if let Some(crashes) = job.crashes_beside_others()
            && let Err(error) = feed.set_crashes(items, crashes).await
        {
            tracing::debug!(%error, "failed to record that a suspect message no longer runs alone");
        }
    };
    let ended = match until_abandoned(&cancel, admission).await {
        Ok((_slot, permit)) => permit.run(marked(feed, job, items, task, cancel), leave).await,
        Err(failure) => Err(failure),
    };
    ended.unwrap_or_else(|failure| {
        let binding = feed.binding();
        binding.reporter.statement_failed(&failure);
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
    let Some(assumed) = job.crashes else {
        return Ok(JobResult::Ended(feed.run(items, job, task, cancel).await));
    };
    if job.verifies_crashes {
        until_abandoned(&cancel, feed.load_crashes(items)).await?;
        let stored: Vec<_> = items.iter().map(|item| item.crashes.get().copied().unwrap_or(0)).collect();
        if stored.iter().any(|crashes| *crashes != assumed) {
            return Ok(JobResult::Suspected(stored));
        }
    }
    if job.park.is_none() {
        until_abandoned(&cancel, feed.set_crashes(items, assumed.saturating_add(1))).await?;
    }
    let end = feed.run(items, job, task, cancel.clone()).await;
    let is_done = matches!(end.outcome, Outcome::Done | Outcome::Skipped);
    let remaining = job.crashes_after(end.outcome, end.report);
    if let Err(error) = until_abandoned(&cancel, feed.restore_crashes(items, remaining, is_done)).await {
        tracing::debug!(%error, "failed to clear a crash marker");
    }
    Ok(JobResult::Ended(end))
}
