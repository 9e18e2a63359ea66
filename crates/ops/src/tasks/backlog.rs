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
use handstamp_flow::health::count_interval;
use handstamp_inbox::api::Store;
use handstamp_inbox::calls;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::replays;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::waiting::backlog;

/// Counts stored messages, abandoned calls and ended retries, and schedules replays of dead letters whose events have since been
/// applied. Such a replay finds a duplicate and closes its dead letter.
pub struct BacklogMonitor<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    intervals: Intervals,
    consumers: Vec<ConsumerId>,
    stored: Vec<(ConsumerId, &'static str, StoredMetrics)>,
    calls: CallMetrics,
    /// Each consumer's count of dead letters without a retry.
    retries: Vec<(ConsumerId, &'static str, Gauge)>,
    next_search: Instant,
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
        let retries = scopes.iter().map(|scope| (scope.id, scope.name, unretried_gauge(scope.name)));
        Self {
            retries: retries.collect(),
            pool: pool.clone(),
            known: known.clone(),
            intervals,
            consumers: scopes.iter().map(|scope| scope.id).collect(),
            stored: stored.map(|scope| (scope.id, scope.name, StoredMetrics::new(scope.name))).collect(),
            calls: CallMetrics::new(scopes.iter().map(|scope| scope.name)),
            next_search: Instant::now() + intervals.resent_poll,
        }
    }
}

impl<DB: Store> MaintenanceTask for BacklogMonitor<DB> {
    const ACTIVITY: &'static str = "checking dead letters and stored messages";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let mut rows = 0;
        for (id, name, metrics) in &self.stored {
            if self.known.has(WorkKind::Waiting, Some(name)) {
                let waiting = backlog::stored(&self.pool, *id).await?;
                metrics.set_backlog(waiting.messages, waiting.oldest);
                rows += waiting.messages.unsigned_abs();
            } else {
                metrics.set_backlog(0, None);
            }
        }
        if self.next_search <= Instant::now() {
            let search = self.search().await;
            let backoff = count_interval(self.intervals.resent_poll.into(), *search.as_ref().unwrap_or(&0));
            self.next_search = Instant::now() + Duration::from(backoff);
            search?;
        }
        Ok(Duration::from(count_interval(self.intervals.inspect.into(), rows)).max(self.known.backoff()))
    }
}

impl<DB: Store> BacklogMonitor<DB> {
    /// Returns how many dead letters it has read.
    async fn search(&mut self) -> Result<u64, Failure> {
        let mut rows = 0;
        if self.known.has(WorkKind::Parked, None) {
            rows = replays::count_parked(&self.pool, &self.consumers).await?.unsigned_abs();
            let letters = replays::request_applied(&self.pool, &self.consumers).await?;
            if letters > 0 {
                info!(letters, "closing dead letters whose events were republished and applied");
            }
        }
        self.calls.set_abandoned(&calls::abandoned(&self.pool).await?);
        for (id, name, unretried) in &self.retries {
            let has_any = self.known.has(WorkKind::Unretried, Some(name));
            let count = if has_any { replays::count_unretried(&self.pool, *id).await? } else { 0 };
            unretried.set(u32::try_from(count).unwrap_or(u32::MAX));
        }
        Ok(rows)
    }
}
