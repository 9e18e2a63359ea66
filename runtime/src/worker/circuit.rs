//! Reports circuit breakers, and shares one between the tasks that run a consumer's stored messages.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::{error, info, warn};

use handstamp_flow::{CircuitBreaker, Millis};
use handstamp_inbox::store::Store;
use handstamp_inbox::store::replays::{self, ParkedAt};
use handstamp_ops::health::Health;
use handstamp_ops::maintenance::CircuitMetrics;

/// Lets a transaction that is still parking the message commit before its replay is requested.
const REPLAY_DELAY: Duration = Duration::from_secs(1);

/// Publishes the state of a consumer's breaker to the log, the metrics and the health report.
pub(super) struct CircuitReporter {
    pub(super) consumer: &'static str,
    health: Health,
    metrics: CircuitMetrics,
    is_open: bool,
}

impl CircuitReporter {
    pub(super) fn new(consumer: &'static str, health: &Health) -> Self {
        Self { consumer, health: health.clone(), metrics: CircuitMetrics::new(consumer), is_open: false }
    }

    pub(super) fn set(&mut self, is_open: bool) {
        let consumer = self.consumer;
        match (std::mem::replace(&mut self.is_open, is_open), is_open) {
            (false, true) => {
                error!(consumer, "most messages fail: pausing the handler and probing until it recovers");
            }
            (true, false) => info!(consumer, "the handler is no longer paused"),
            _ => return,
        }
        self.metrics.set(is_open);
        self.health.update(|health| health.circuit(consumer, is_open));
    }
}

impl Drop for CircuitReporter {
    fn drop(&mut self) {
        self.set(false);
    }
}

/// The breaker of a consumer's stored messages, which it identifies by row id.
pub(super) struct SharedBreaker {
    breaker: Mutex<CircuitBreaker<i64>>,
    zero: Instant,
}

impl Default for SharedBreaker {
    fn default() -> Self {
        Self { breaker: Mutex::default(), zero: Instant::now() }
    }
}

impl SharedBreaker {
    /// Calls `f` with the breaker and the current time.
    pub(super) fn with<T>(&self, f: impl FnOnce(&mut CircuitBreaker<i64>, Millis) -> T) -> T {
        f(&mut self.breaker.lock().unwrap_or_else(PoisonError::into_inner), self.zero.elapsed().into())
    }

    pub(super) fn is_open(&self) -> bool {
        self.with(|breaker, _| breaker.is_open())
    }
}

/// Requests the replay of a message that was parked during an outage.
pub(super) async fn replay<DB: Store>(pool: Pool<DB>, message: ParkedAt) {
    tokio::time::sleep(REPLAY_DELAY).await;
    if let Err(error) = replays::retry_parked(&pool, &message).await {
        warn!(parked = ?message, "a message parked during an outage needs `handstamp dlq replay`: {error}");
    }
}
