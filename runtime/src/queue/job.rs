//! Starts one batch, after checking how often its messages have crashed a process.

use std::time::Duration;

use tokio::sync::watch;

use super::feed::{Feed, Items, JobEnd};
use crate::context::until_abandoned;
use crate::job::{CrashStore, JobResult};
use handstamp_core::source::async_trait;
use handstamp_flow::queue::QueueJob;
use handstamp_inbox::apply::{Task, summarise};
use handstamp_inbox::failure::Failure;

/// The longest that a handler waits for a rescue.
const RESCUE_WAIT: Duration = Duration::from_secs(5);

pub(super) enum JobAnswer {
    Ended(JobEnd),
    /// The batch did not run, because its messages have these crash counts.
    Suspected(Vec<u32>),
}

pub(super) async fn run<F: Feed>(
    feed: &F,
    job: &QueueJob,
    items: &Items<F>,
    task: Task,
    cancel: watch::Receiver<bool>,
) -> JobAnswer {
    let prepare = async {
        if job.store.is_none() {
            let _overdue = tokio::time::timeout(RESCUE_WAIT, feed.binding().context.rescues.closed()).await;
        }
        if job.verifies_crashes { feed.load_crashes(items).await } else { Ok(()) }
    };
    if let Err(failure) = until_abandoned(&cancel, prepare).await {
        feed.binding().reporter.statement_failed(&failure);
        return JobAnswer::Ended(JobEnd::failed(failure));
    }
    let stored = || items.iter().map(|item| item.crashes.get().copied().unwrap_or(0));
    if job.verifies_crashes && stored().any(|crashes| Some(crashes) != job.crashes) {
        return JobAnswer::Suspected(stored().collect());
    }
    let crashes = FeedCrashes { feed, job, items };
    let crashes = job.crashes.map(|_| &crashes as &dyn CrashStore);
    JobAnswer::Ended(feed.run(items, job, task, crashes, &cancel).await)
}

struct FeedCrashes<'a, F: Feed> {
    feed: &'a F,
    job: &'a QueueJob,
    items: &'a Items<F>,
}

#[async_trait]
impl<F: Feed> CrashStore for FeedCrashes<'_, F> {
    async fn mark(&self) -> Result<(), Failure> {
        let Some(crashes) = self.job.crashes.filter(|_| self.job.park.is_none()) else { return Ok(()) };
        self.feed.set_crashes(self.items, crashes.saturating_add(1)).await
    }

    async fn unmark(&self, result: &JobResult) -> Result<(), Failure> {
        let (outcome, report) = summarise(result, self.items.len());
        self.feed.restore_crashes(self.items, self.job.crashes_after(outcome, report), result.is_ok()).await
    }

    async fn excuse(&self) -> Result<(), Failure> {
        self.feed.restore_crashes(self.items, self.job.crashes.unwrap_or(0), false).await
    }

    fn is_isolated(&self) -> bool {
        self.job.isolated
    }

    async fn end_isolation(&self) {
        if let Some(crashes) = self.job.crashes_beside_others()
            && !*self.feed.binding().context.stopping.borrow()
            && let Err(error) = self.feed.set_crashes(self.items, crashes).await
        {
            tracing::debug!(%error, "failed to record that a suspect message no longer runs alone");
        }
    }
}
