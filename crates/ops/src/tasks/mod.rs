//! Background work that polls the database. Its failures are logged and retried, and never stop a worker.

pub mod backlog;
pub mod direct_sweeps;
pub mod heartbeat;
pub mod listener;
pub mod lost_commits;
pub mod outbox_monitor;
pub mod outcomes;
pub mod pauses;
pub mod poller;
pub mod schedules;
pub mod slowdowns;
pub mod sweeper;
pub mod timers;
pub mod unattended;

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::{info, warn};

use crate::limiter::Limiter;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::handler::Options;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::report;

/// A consumer, and the Kafka topics that this worker reads for it.
#[derive(Clone, Debug)]
pub struct ConsumerScope {
    pub id: ConsumerId,
    pub name: &'static str,
    pub options: Options,
    pub group: Option<Arc<str>>,
    pub topics: Vec<Arc<str>>,
}

/// A worker's consumers. Their topics change when a pattern matches new ones.
pub type Scopes = watch::Receiver<Vec<ConsumerScope>>;

/// A task that [`run`] repeats until shutdown.
pub trait MaintenanceTask: Send {
    /// What it does, for the log: "sending outbox events".
    const ACTIVITY: &'static str;
    /// How long it keeps working through a backlog at shutdown. With `None`, a shutdown interrupts the running pass.
    const DRAIN: Option<Duration> = None;
    /// The delay before retrying a failed pass.
    const RETRY_DELAY: Duration = Duration::from_secs(1);

    /// Does some work, and returns the delay before the next pass: zero if more work is waiting.
    fn pass(&mut self) -> impl Future<Output = Result<Duration, BoxError>> + Send;

    /// Waits for the next pass. A task can end the delay early for new work, or extend it while there is none.
    fn wait(&mut self, delay: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(delay)
    }

    /// Cleans up after the last pass.
    fn finish(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A [`MaintenanceTask`] without its type, so that the loop is compiled once.
trait AnyTask: Send {
    fn boxed_pass(&mut self) -> BoxFuture<'_, Result<Duration, BoxError>>;
    fn boxed_wait(&mut self, delay: Duration) -> BoxFuture<'_, ()>;
    fn boxed_finish(&mut self) -> BoxFuture<'_, ()>;
}

impl<T: MaintenanceTask> AnyTask for T {
    fn boxed_pass(&mut self) -> BoxFuture<'_, Result<Duration, BoxError>> {
        Box::pin(self.pass())
    }

    fn boxed_wait(&mut self, delay: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.wait(delay))
    }

    fn boxed_finish(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.finish())
    }
}

/// Runs a task until `stopping` is true or its sender is dropped.
pub async fn run<T: MaintenanceTask>(mut task: T, stopping: watch::Receiver<bool>) {
    repeat(&mut task, T::ACTIVITY, T::DRAIN, T::RETRY_DELAY, stopping).await;
}

async fn repeat(
    task: &mut dyn AnyTask,
    activity: &'static str,
    drain: Option<Duration>,
    retry_delay: Duration,
    mut stopping: watch::Receiver<bool>,
) {
    let mut log = Limiter::default();
    let mut drain_until = None;
    loop {
        let result = tokio::select! {
            result = task.boxed_pass() => result,
            _ = stopping.wait_for(|stop| *stop), if drain.is_none() => break,
        };
        match &result {
            Ok(_) if log.reset(activity) => info!("{activity} works again"),
            Ok(_) => {}
            Err(error) => {
                if let Some(repeats) = log.should_log(activity, Instant::now()) {
                    warn!(repeats, "{activity} failed; retrying: {}", Escaped(report(&**error)));
                }
            }
        }
        let delay = result.unwrap_or(retry_delay);
        if drain_until.is_some_and(|deadline| !delay.is_zero() || Instant::now() >= deadline) {
            break;
        }
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => {
                let Some(drain) = drain else { break };
                drain_until.get_or_insert(Instant::now() + drain);
            }
            () = task.boxed_wait(delay) => {}
        }
    }
    task.boxed_finish().await;
}
