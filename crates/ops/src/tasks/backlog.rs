//! Watches the messages that wait in the database.

use std::time::{Duration, Instant};

use metrics::Gauge;
use sqlx::Pool;
use tracing::info;

use super::poller::{KnownWork, WorkKind};
use super::{ConsumerScope, MaintenanceTask};
use crate::Intervals;
use crate::health::{Health, Warning};
use crate::maintenance::{CallMetrics, StoredMetrics, unretried_gauge};
use handstamp_core::error::BoxError;
use handstamp_flow::health::count_interval;
use handstamp_inbox::api::Store;
use handstamp_inbox::calls;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::dead_letters::replays;
use handstamp_inbox::dead_letters::unattended::{self, Unattended};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::heartbeats;
use handstamp_inbox::waiting::backlog;

/// A deploy takes two passes to release its dead letters, however long the backlog is.
const MAX_RELEASE_DELAY: Duration = Duration::from_secs(30);

/// Counts stored messages, abandoned calls and the dead letters that need a person. Schedules the dead letters that a deploy
/// may have fixed, and those whose events have since been applied, which then close as duplicates.
pub struct BacklogMonitor<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    intervals: Intervals,
    consumers: Vec<ConsumerId>,
    stored: Vec<(ConsumerId, &'static str, StoredMetrics)>,
    calls: CallMetrics,
    /// Each consumer, its count of dead letters that need a person, and the `crashed` one that is on trial.
    unattended: Vec<(ConsumerId, &'static str, Gauge, Option<i64>)>,
    health: Health,
    next_search: Instant,
    next_release: Instant,
}

impl<DB: Store> BacklogMonitor<DB> {
    /// `has_stored` says whether the consumer with a name has stored messages.
    pub fn new(
        pool: &Pool<DB>,
        known: &KnownWork,
        scopes: &[ConsumerScope],
        has_stored: impl Fn(&str) -> bool,
        health: &Health,
        intervals: Intervals,
    ) -> Self {
        let stored = scopes.iter().filter(|scope| has_stored(scope.name));
        let watch = |scope: &ConsumerScope| (scope.id, scope.name, unretried_gauge(scope.name), None);
        Self {
            unattended: scopes.iter().map(watch).collect(),
            health: health.clone(),
            next_release: Instant::now() + intervals.resent_poll,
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
        if self.next_release <= Instant::now() {
            self.next_release = Instant::now() + self.intervals.resent_poll;
            self.release().await?;
        }
        if self.next_search <= Instant::now() {
            let search = self.search().await;
            let backoff = count_interval(self.intervals.resent_poll.into(), *search.as_ref().unwrap_or(&0));
            self.next_search = Instant::now() + Duration::from(backoff);
            search?;
        }
        let interval =
            Duration::from(count_interval(self.intervals.inspect.into(), rows)).max(self.known.backoff());
        Ok(if self.known.has(WorkKind::Unretried, None) { interval.min(MAX_RELEASE_DELAY) } else { interval })
    }
}

impl<DB: Store> BacklogMonitor<DB> {
    async fn release(&mut self) -> Result<(), Failure> {
        let mut warnings = Vec::new();
        for (id, consumer, gauge, trial) in &mut self.unattended {
            let mut left = Unattended::default();
            if self.known.has(WorkKind::Unretried, Some(consumer)) {
                let letters =
                    unattended::release(&self.pool, *id, trial, heartbeats::builds(&self.pool, *id)).await?;
                if letters > 0 {
                    info!(
                        consumer = *consumer,
                        letters, "retrying dead letters that another build could not apply"
                    );
                    self.known.hint(WorkKind::Due, consumer);
                }
                left = unattended::count(&self.pool, *id).await?;
            }
            gauge.set(u32::try_from(left.letters).unwrap_or(u32::MAX));
            warnings.extend(left.holder.map(|letter| Warning::HeldKey { consumer, letter }));
        }
        self.health.update(|health| health.held_keys = warnings);
        Ok(())
    }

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
        Ok(rows)
    }
}
