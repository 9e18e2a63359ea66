//! Reports the outbox backlog, including destinations that this worker does not relay.

use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::warn;

use super::MaintenanceTask;
use super::poller::{KnownWork, WorkKind};
use crate::health::{Health, Warning};
use crate::limiter::Limiter;
use crate::metrics::OutboxMetrics;
use handstamp_core::error::BoxError;
use handstamp_inbox::api::Store;
use handstamp_inbox::outbox::{self, Depth};
use handstamp_inbox::retention;

/// The age in seconds at which an unsent event is reported.
const MAX_AGE: i64 = 60;
const MAX_COUNT: i64 = 100_000;

pub struct OutboxMonitor<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    health: Health,
    period: Duration,
    metrics: OutboxMetrics,
    log: Limiter,
}

impl<DB: Store> OutboxMonitor<DB> {
    pub fn new(pool: &Pool<DB>, known: &KnownWork, health: &Health, period: Duration) -> Self {
        let (pool, health) = (pool.clone(), health.clone());
        Self {
            pool,
            known: known.clone(),
            health,
            period,
            metrics: OutboxMetrics::new(),
            log: Limiter::default(),
        }
    }
}

impl<DB: Store> MaintenanceTask for OutboxMonitor<DB> {
    const ACTIVITY: &'static str = "counting outbox events";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let (now, depths) = if self.known.has(WorkKind::Events, None) {
            (retention::now(&self.pool).await?.unix(), outbox::depths(&self.pool).await?)
        } else {
            Default::default()
        };
        let total = |count: fn(&Depth) -> i64| depths.values().map(count).sum::<i64>().min(MAX_COUNT);
        let (pending, refused) = (total(|depth| depth.events), total(|depth| depth.refused));
        self.metrics.set_backlog(pending, depths.values().filter_map(|depth| depth.oldest).min());

        let mut delayed = Vec::new();
        for (destination, depth) in depths {
            // Refused events have their own warning.
            if depth.refused == 0 && depth.oldest.is_some_and(|oldest| now - oldest >= MAX_AGE) {
                let should_log = self.log.should_log(&destination, Instant::now()).is_some();
                let warning = Warning::OutboxDelayed { destination, events: depth.events.unsigned_abs() };
                if should_log {
                    warn!("{warning}");
                }
                delayed.push(warning);
            }
        }
        self.health
            .update(|health| health.outbox_counted(pending.unsigned_abs(), refused.unsigned_abs(), delayed));
        Ok(self.period.max(self.known.backoff()))
    }
}
