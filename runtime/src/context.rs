//! What the drivers of one worker share.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::batch::BatchResources;
use crate::error::WorkerError;
use crate::notice::Observers;
use handstamp_flow::Millis;
use handstamp_inbox::api::Store;
use handstamp_inbox::failure::{CancelCause, Failure};
use handstamp_inbox::transaction::SharedConnection;
use handstamp_ops::Intervals;
use handstamp_ops::health::Health;
use handstamp_ops::report::Reporters;
use handstamp_ops::tasks::pauses::Pauses;
use handstamp_ops::tasks::poller::KnownWork;
use handstamp_ops::tasks::slowdowns::Slowdowns;

pub(crate) struct WorkerContext<DB: Store> {
    pub(crate) pool: Pool<DB>,
    pub(crate) shared: SharedConnection<DB>,
    pub(crate) known: KnownWork,
    pub(crate) observers: Observers,
    pub(crate) health: Health,
    pub(crate) reporters: Reporters,
    pub(crate) pauses: Pauses,
    pub(crate) slowdowns: Slowdowns,
    pub(crate) intervals: Intervals,
    /// The maximum number of concurrent batches of each Kafka group and each queue.
    pub(crate) max_running: usize,
    pub(crate) resources: BatchResources<DB>,
    /// Has a receiver while messages near their delivery limit may be on their way to the database. Queue handlers wait
    /// for that, because a crash would cost those messages another delivery.
    pub(crate) rescues: watch::Sender<()>,
    /// Sent when a shutdown begins, before the grace period.
    pub(crate) stopping: watch::Receiver<bool>,
    /// Whether startup outlasts an unreachable broker, because failing would stop a server too.
    pub(crate) waits_for_brokers: bool,
    pub(crate) group_prefix: String,
}

impl<DB: Store> WorkerContext<DB> {
    /// Returns a startup error, or waits until the failed step should be repeated.
    pub(crate) async fn wait_to_retry(&self, error: WorkerError) -> Result<(), WorkerError> {
        if !(self.waits_for_brokers && matches!(error, WorkerError::Kafka(_) | WorkerError::Source(_))) {
            return Err(error);
        }
        tracing::warn!("the worker cannot start yet; retrying: {error}");
        self.health.update(|health| health.awaits_broker(error.to_string()));
        tokio::time::sleep(self.intervals.inspect).await;
        Ok(())
    }
}

/// Signals tasks to stop. Also signals on drop, in case the worker's future is dropped.
#[derive(Default)]
pub(crate) struct StopSignal(watch::Sender<bool>);

impl StopSignal {
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    pub(crate) fn send(&self) {
        self.0.send_replace(true);
    }
}

impl Drop for StopSignal {
    fn drop(&mut self) {
        self.send();
    }
}

/// Completes when a [`StopSignal`] is sent.
pub(crate) async fn stopped(mut signal: watch::Receiver<bool>) {
    let _ = signal.wait_for(|stop| *stop).await;
}

/// Sleeps until `deadline`. Never completes if it is `None`.
pub(crate) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns a seed for retry jitter. The process id would be a poor one: it is the same in every container.
pub(crate) fn seed() -> u64 {
    uuid::Uuid::now_v7().as_u64_pair().1
}

pub(crate) fn unix_time() -> Millis {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().into()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long a shutdown waits for a statement outside an inbox transaction. A lease or a redelivery covers what it abandons.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs `work`, but no longer than [`SHUTDOWN_TIMEOUT`] after `cancel`.
pub(crate) async fn until_abandoned<T>(
    cancel: &watch::Receiver<bool>,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        result = work => result,
        failure = abandoned(cancel) => Err(failure),
    }
}

async fn abandoned(cancel: &watch::Receiver<bool>) -> Failure {
    stopped(cancel.clone()).await;
    tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    Failure::cancelled(CancelCause::Interrupted, "the worker is shutting down")
}
