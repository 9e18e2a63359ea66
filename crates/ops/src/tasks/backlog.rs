//! Watches the messages that wait in the database.

use std::time::{Duration, Instant};

use metrics::Gauge;
use sqlx::Pool;
use tracing::info;

use super::poller::{KnownWork, WorkKind};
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
    known: KnownWork,
    intervals: Intervals,
    consumers: Vec<ConsumerId>,
    stored: Vec<(ConsumerId, &'static str, StoredMetrics)>,
    calls: CallMetrics,
    /// Each consumer's `retry_for`, and its count of dead letters without a retry.
    retries: Vec<(ConsumerId, &'static str, Duration, Gauge)>,
    last_search: Instant,
}

impl<DB: Store> BacklogMonitor<DB> {
    /// `has_stored` says whether the consumer with a name has stored messages.
    pub fn new(
        pool: &Pool<DB>,
        known: &KnownWork,
        scopes: &[ConsumerScope],
        has_stored: impl Fn(&str) -> bool,
        intervals: Intervals,
    ) -> Self {
        let stored = scopes.iter().filter(|scope| has_stored(scope.name));
        let retries = scopes.iter().map(|scope| {
            let window = scope.options.retry_schedule().map(|schedule| schedule.window.into());
            (scope.id, scope.name, window.unwrap_or_default(), unretried_gauge(scope.name))
        });
        Self {
            retries: retries.collect(),
            pool: pool.clone(),
            known: known.clone(),
            intervals,
            consumers: scopes.iter().map(|scope| scope.id).collect(),
            stored: stored.map(|scope| (scope.id, scope.name, StoredMetrics::new(scope.name))).collect(),
            calls: CallMetrics::new(scopes.iter().map(|scope| scope.name)),
            last_search: Instant::now(),
        }
    }
}

impl<DB: Store> MaintenanceTask for BacklogMonitor<DB> {
    const ACTIVITY: &'static str = "checking dead letters and stored messages";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let is_waiting = |name| self.known.has(WorkKind::Waiting, Some(name));
        for (id, name, metrics) in &self.stored {
            if is_waiting(name) {
                let waiting = inbox_stats::stored(&self.pool, *id).await?;
                metrics.set_backlog(waiting.messages, waiting.oldest);
            } else {
                metrics.set_backlog(0, None);
            }
        }
        if self.last_search.elapsed() >= self.intervals.resent_poll {
            self.last_search = Instant::now();
            let letters = if self.known.has(WorkKind::Parked, None) {
                replays::request_applied(&self.pool, &self.consumers).await?
            } else {
                0
            };
            if letters > 0 {
                info!(letters, "closing dead letters whose events were republished and applied");
            }
            self.calls.set_abandoned(&leases::abandoned(&self.pool).await?);
            for (id, ..) in self.stored.iter().filter(|(_, name, _)| is_waiting(name)) {
                replays::release_units(&self.pool, *id).await?;
            }
            for (id, name, window, unretried) in &self.retries {
                if is_waiting(name) {
                    replays::stop_stranded(&self.pool, *id).await?;
                }
                let count = if self.known.has(WorkKind::Unretried, Some(name)) {
                    replays::resume_retries(&self.pool, *id, *window).await?
                } else {
                    0
                };
                unretried.set(u32::try_from(count).unwrap_or(u32::MAX));
            }
        }
        Ok(self.intervals.inspect.max(self.known.rest()))
    }
}
