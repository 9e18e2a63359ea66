//! Starts one batch, after checking how often its messages have crashed a process.

use std::sync::Weak;
use std::time::Duration;

use tokio::sync::watch;

use super::feed::{BatchEnd, Feed, Items};
use crate::batch::{BatchResult, CrashStore};
use crate::context::until_abandoned;
use handstamp_core::source::async_trait;
use handstamp_flow::queue::QueueBatch;
use handstamp_inbox::apply::{NextMessage, Task, summarise};
use handstamp_inbox::failure::Failure;

/// The longest that a handler waits for a rescue.
const RESCUE_WAIT: Duration = Duration::from_secs(5);

pub(super) enum BatchAnswer {
    Ended(BatchEnd),
    /// The batch did not run, because its messages have these crash counts.
    Suspected(Vec<u32>),
}

pub(super) async fn run<F: Feed>(
    feed: &F,
    batch: &QueueBatch,
    items: &Items<F>,
    next: Weak<NextMessage>,
    task: Task,
    cancel: watch::Receiver<bool>,
) -> BatchAnswer {
    let prepare = async {
        if batch.store.is_none() {
            let _overdue = tokio::time::timeout(RESCUE_WAIT, feed.binding().context.rescues.closed()).await;
        }
        if batch.verifies_crashes { feed.load_crashes(items).await } else { Ok(()) }
    };
    if let Err(failure) = until_abandoned(&cancel, prepare).await {
        feed.binding().reporter.statement_failed(&failure);
        return BatchAnswer::Ended(BatchEnd::failed(failure));
    }
    let stored = || items.iter().map(|item| item.crashes.get().copied().unwrap_or(0));
    if batch.verifies_crashes && stored().any(|crashes| Some(crashes) != batch.crashes) {
        return BatchAnswer::Suspected(stored().collect());
    }
    let crashes = FeedCrashes { feed, batch, items };
    let crashes = batch.crashes.map(|_| &crashes as &dyn CrashStore);
    BatchAnswer::Ended(feed.run(items, next, batch, task, crashes, &cancel).await)
}

struct FeedCrashes<'a, F: Feed> {
    feed: &'a F,
    batch: &'a QueueBatch,
    items: &'a Items<F>,
}

#[async_trait]
impl<F: Feed> CrashStore for FeedCrashes<'_, F> {
    async fn mark(&self) -> Result<(), Failure> {
        let Some(crashes) = self.batch.crashes.filter(|_| self.batch.park.is_none()) else { return Ok(()) };
        self.feed.set_crashes(self.items, crashes.saturating_add(1)).await
    }

    async fn mark_beside_others(&self) -> Result<(), Failure> {
        let Some(crashes) = self.batch.crashes_beside_others() else { return Ok(()) };
        self.feed.set_crashes(self.items, crashes).await
    }

    async fn unmark(&self, result: &BatchResult) -> Result<(), Failure> {
        let (outcome, report) = summarise(result, self.items.len());
        self.feed.restore_crashes(self.items, self.batch.crashes_after(outcome, report), result.is_ok()).await
    }

    async fn excuse(&self) -> Result<(), Failure> {
        self.feed.restore_crashes(self.items, self.batch.crashes.unwrap_or(0), false).await
    }

    fn is_isolated(&self) -> bool {
        self.batch.isolated
    }

    async fn end_isolation(&self) {
        if let Some(crashes) = self.batch.crashes_beside_others()
            && !*self.feed.binding().context.stopping.borrow()
            && let Err(error) = self.feed.set_crashes(self.items, crashes).await
        {
            tracing::debug!(%error, "failed to record that a suspect message no longer runs alone");
        }
    }
}
