//! Reports circuit breakers, and replays what they parked.

use std::time::Duration;

use sqlx::Pool;
use tracing::{error, info, warn};

use crate::health::Health;
use crate::maintenance::CircuitMetrics;
use handstamp_inbox::store::Store;
use handstamp_inbox::store::replays::{self, ParkedAt};

/// Lets a transaction that is still parking the message commit before its replay is requested.
const REPLAY_DELAY: Duration = Duration::from_secs(1);

/// Publishes the state of a consumer's breaker to the log, the metrics and the health report.
pub struct CircuitReporter {
    pub consumer: &'static str,
    health: Health,
    metrics: CircuitMetrics,
    is_open: bool,
}

impl CircuitReporter {
    pub fn new(consumer: &'static str, health: &Health) -> Self {
        Self { consumer, health: health.clone(), metrics: CircuitMetrics::new(consumer), is_open: false }
    }

    pub fn set(&mut self, is_open: bool) {
        let consumer = self.consumer;
        match (std::mem::replace(&mut self.is_open, is_open), is_open) {
            (false, true) => {
                error!(consumer, "most messages fail: pausing the handler and probing until it recovers");
            }
            (true, false) => info!(consumer, "the handler is no longer paused"),
            _ => return,
        }
        self.health.update(|health| self.metrics.set(health.circuit(consumer, is_open)));
    }
}

impl Drop for CircuitReporter {
    fn drop(&mut self) {
        self.set(false);
    }
}

/// Requests the replay of a message that was parked during an outage.
pub async fn replay<DB: Store>(pool: Pool<DB>, message: ParkedAt) {
    tokio::time::sleep(REPLAY_DELAY).await;
    if let Err(error) = replays::retry_parked(&pool, &message).await {
        warn!(parked = ?message, "a message parked during an outage needs `handstamp dlq replay`: {error}");
    }
}
