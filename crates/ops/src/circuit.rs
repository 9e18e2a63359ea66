//! Reports circuit breakers, and brings retries forward when one closes.

use sqlx::Pool;
use tracing::{debug, error, info};

use crate::health::Health;
use crate::maintenance::CircuitMetrics;
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_inbox::store::{Store, replays};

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

/// Makes a consumer's scheduled retries due now.
pub async fn retry_parked<DB: Store>(pool: Pool<DB>, consumer: ConsumerId) {
    if let Err(error) = replays::retry_now(&pool, consumer).await {
        debug!(%error, "failed to bring retries forward; they run as scheduled");
    }
}
