//! Worker liveness and readiness.

mod report;
#[cfg(feature = "axum")]
mod routes;
mod state;

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

pub use report::{
    HealthReport, OutboxHealth, PartitionHealth, PartitionState, Problem, QueueHealth, Warning, relay_advice,
    unread_advice,
};
use state::State;

/// A handle to a worker's health. Get it from the builder before calling `run`.
///
/// It is cheap to clone and can be read at any time from any thread. It never queries the database or Kafka.
///
/// ```no_run
/// # use handstamp::{Kafka, Worker};
/// # async fn f(pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
/// let worker = Worker::builder(pool).kafka(Kafka::from_env()?); // .consume::<…>("…")
/// let health = worker.health();
/// tokio::spawn(async move {
///     for problem in health.report().problems {
///         eprintln!("{problem}");
///     }
/// });
/// worker.run().await?;
/// # Ok(()) }
/// ```
///
/// A worker is *live* until `run` ends. It is *ready* if its sources and its database are available, its calls succeed
/// and its due work finishes. That includes the webhooks and `apply` calls of its process that use its database.
/// A standby worker, in a group with more members than partitions, is also ready.
///
/// Restart the process only when it is not live: a restart does not fix problems such as a database outage. Send it
/// requests while it is [*serving*](Self::is_serving), and alert when it is not ready.
#[derive(Clone, Default)]
pub struct Health(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Whether the last database operation failed. Lets successful batches skip the lock.
    outage: AtomicBool,
}

impl Health {
    /// Returns `true` until `run` ends.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.state().is_live()
    }

    /// Returns whether the process should receive requests: the worker has started and is not stopping.
    ///
    /// Outages, failing handlers and pauses do not change it. They affect every process alike, so they would take the
    /// whole service down, and hold up the deployment of a fix.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.report().serving
    }

    /// Returns whether the worker has no [`Problem`].
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.report().ready
    }

    /// Returns the current problems, warnings and partition states.
    #[must_use]
    pub fn report(&self) -> HealthReport {
        self.state().report(Instant::now())
    }

    /// Returns whether the worker has ever read a partition as a member of this group.
    pub(crate) fn has_read(&self, group: &str) -> bool {
        self.state().has_read(group)
    }

    #[doc(hidden)]
    pub fn update(&self, update: impl FnOnce(&mut State)) {
        update(&mut self.state());
    }

    /// Records a failed database operation.
    #[doc(hidden)]
    pub fn database_failed(&self, error: &dyn fmt::Display) {
        self.state().database_failed(error.to_string(), Instant::now());
        self.0.outage.store(true, Ordering::Release);
    }

    /// Records a successful database operation. Called after every transaction.
    #[doc(hidden)]
    pub fn database_works(&self) {
        if self.0.outage.load(Ordering::Acquire) && self.0.outage.swap(false, Ordering::AcqRel) {
            self.state().database_works();
        }
    }

    /// Marks the worker as starting. The returned guard marks it as ended, even if the `run` future is dropped.
    #[doc(hidden)]
    pub fn start_run(&self) -> RunGuard {
        self.state().starting();
        RunGuard(self.clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Health").field(&self.report()).finish()
    }
}

/// A guard that marks the worker as ended when dropped.
pub struct RunGuard(Health);

impl RunGuard {
    /// Marks the worker as ended, with its error if it failed.
    pub fn ended(self, error: Option<String>) {
        self.0.state().ended(error);
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        // This has no effect if `ended` was already called.
        self.0.state().ended(Some("the future of `run` was dropped".to_owned()));
    }
}
