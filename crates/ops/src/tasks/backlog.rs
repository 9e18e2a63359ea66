//! Watches the messages that wait in the database.

use std::time::{Duration, Instant};

use metrics::Gauge;
use sqlx::Pool;
use tracing::info;

use super::{ConsumerScope, MaintenanceTask};
use crate::Intervals;
use crate::maintenance::{CallMetrics, StoredMetrics, unretried_gauge};
use handstamp_core::error::BoxError;
use handstamp_inbox::store::consumers::ConsumerId;
use handstamp_inbox::store::{Store, inbox_stats, leases, replays};

/// Counts stored messages, abandoned calls and ended retries, and schedules replays of dead letters whose events have since been
/// applied. Such a replay finds a duplicate and closes its dead letter.
pub struct BacklogMonitor<DB: Store> {
    pool: Pool<DB>,
    intervals: Intervals,
    consumers: Vec<ConsumerId>,
    stored: Vec<(ConsumerId, StoredMetrics)>,
    calls: CallMetrics,
    /// Each consumer's `retry_for`, and its count of dead letters without a retry.
    retries: Vec<(ConsumerId, Duration, Gauge)>,
    last_search: Instant,
}

impl<DB: Store> BacklogMonitor<DB> {
    /// `has_stored` says whether the consumer with a name has stored messages.
    pub fn new(
        pool: &Pool<DB>,
        scopes: &[ConsumerScope],
        has_stored: impl Fn(&str) -> bool,
        intervals: Intervals,
    ) -> Self {
        let stored = scopes.iter().filter(|scope| has_stored(scope.name));
        let retries = scopes.iter().map(|scope| {
            let window = scope.options.retry_schedule().map(|schedule| schedule.window.into());
            (scope.id, window.unwrap_or_default(), unretried_gauge(scope.name))
        });
        Self {
            retries: retries.collect(),
            pool: pool.clone(),
            intervals,
            consumers: scopes.iter().map(|scope| scope.id).collect(),
            stored: stored.map(|scope| (scope.id, StoredMetrics::new(scope.name))).collect(),
            calls: CallMetrics::new(scopes.iter().map(|scope| scope.name)),
            last_search: Instant::now(),
        }
    }
}

impl<DB: Store> MaintenanceTask for BacklogMonitor<DB> {
    const ACTIVITY: &'static str = "checking dead letters and stored messages";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        for (id, metrics) in &self.stored {
            let waiting = inbox_stats::stored(&self.pool, *id).await?;
            metrics.set_backlog(waiting.messages, waiting.oldest);
        }
        if self.last_search.elapsed() >= self.intervals.resent_poll {
            self.last_search = Instant::now();
            let letters = replays::request_applied(&self.pool, &self.consumers).await?;
            if letters > 0 {
                info!(letters, "closing dead letters whose events were republished and applied");
            }
            self.calls.set_abandoned(&leases::abandoned(&self.pool).await?);
            for (id, _) in &self.stored {
                replays::release_units(&self.pool, *id).await?;
            }
            for (id, window, unretried) in &self.retries {
                replays::stop_stranded(&self.pool, *id).await?;
                let count = replays::resume_retries(&self.pool, *id, *window).await?;
                unretried.set(u32::try_from(count).unwrap_or(u32::MAX));
            }
        }
        Ok(self.intervals.inspect)
    }
}
