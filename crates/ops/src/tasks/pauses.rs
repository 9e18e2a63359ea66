//! Keeps a worker's view of which consumers are paused in step with the database.

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Gauge, Label};
use sqlx::Pool;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{error, info, warn};

use super::poller::{KnownWork, WorkKind};
use super::{ConsumerScope, MaintenanceTask};
use crate::health::Health;
use crate::names;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::CollectTree as _;
use handstamp_inbox::consumers::pauses;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::failure::Failure;

/// How long a shutdown waits to store a pause.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The paused consumers of one worker, by name.
pub type Paused = BTreeMap<&'static str, Pause>;

/// Why a consumer is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pause {
    reason: String,
    /// A pause that this worker began holds even while the database does not have it yet.
    is_stored: bool,
}

/// The state that a worker's drivers share.
#[derive(Clone, Debug, Default)]
pub struct Pauses(watch::Sender<Paused>);

impl Pauses {
    /// Returns a receiver that first yields the current state.
    pub fn subscribe(&self) -> watch::Receiver<Paused> {
        let mut receiver = self.0.subscribe();
        receiver.mark_changed();
        receiver
    }

    pub fn contains(&self, consumer: &str) -> bool {
        self.0.borrow().contains_key(consumer)
    }

    /// Pauses a consumer, here at once and then on every worker.
    pub fn pause(&self, consumer: &'static str, reason: String) {
        self.0.send_modify(|paused| {
            paused.entry(consumer).or_insert(Pause { reason, is_stored: false });
        });
    }
}

/// Stores this worker's pauses, reads everyone's, and reports them.
pub struct PauseMonitor<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    pauses: Pauses,
    changes: watch::Receiver<Paused>,
    consumers: Vec<(&'static str, ConsumerId, Gauge)>,
    health: Health,
    period: Duration,
}

impl<DB: Store> PauseMonitor<DB> {
    pub fn new(
        pool: &Pool<DB>,
        known: &KnownWork,
        pauses: &Pauses,
        scopes: &[ConsumerScope],
        health: &Health,
        period: Duration,
    ) -> Self {
        let gauge = |name: &'static str| names::CONSUMER_PAUSED.gauge(&[Label::new("consumer", name)]);
        Self {
            pool: pool.clone(),
            known: known.clone(),
            pauses: pauses.clone(),
            changes: pauses.0.subscribe(),
            consumers: scopes.iter().map(|scope| (scope.name, scope.id, gauge(scope.name))).collect(),
            health: health.clone(),
            period,
        }
    }

    /// Synchronises the state once.
    pub async fn refresh(&mut self) -> Result<(), Failure> {
        let before = self.changes.borrow_and_update().clone();
        self.report(&before);
        for (name, pause) in before.iter().filter(|(_, pause)| !pause.is_stored) {
            pauses::set(&self.pool, name, Some(&pause.reason)).await?;
        }
        let mut stored = pauses::list(&self.pool).await?;
        let stored = |(name, id, _): &(&'static str, ConsumerId, Gauge)| {
            Some((*name, Pause { reason: stored.remove(id)?, is_stored: true }))
        };
        let mut after: Paused = self.consumers.iter().filter_map(stored).collect_map();
        self.pauses.0.send_if_modified(|paused| {
            let newer = paused.iter().filter(|(name, _)| !before.contains_key(*name));
            after.extend(newer.map(|(name, pause)| (*name, pause.clone())));
            std::mem::replace(paused, after.clone()) != after
        });
        self.report(&after);
        Ok(())
    }

    fn report(&self, paused: &Paused) {
        for &(consumer, _, ref gauge) in &self.consumers {
            let reason = paused.get(consumer).map(|pause| pause.reason.clone());
            gauge.set(u8::from(reason.is_some()));
            let mut was_paused = false;
            self.health.update(|health| was_paused = health.set_paused(consumer, reason.clone()));
            match reason {
                Some(reason) if !was_paused => {
                    error!(
                        consumer,
                        "paused until `handstamp consumers resume {consumer}`: {}",
                        Escaped(reason)
                    );
                }
                None if was_paused => info!(consumer, "resumed"),
                _ => {}
            }
        }
    }
}

impl<DB: Store> MaintenanceTask for PauseMonitor<DB> {
    const ACTIVITY: &'static str = "checking which consumers are paused";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        Ok(self.refresh().await.map(|()| self.period)?)
    }

    async fn wait(&mut self, delay: Duration) {
        let has_pauses = !self.changes.borrow().is_empty();
        let due = async {
            tokio::time::sleep(delay).await;
            if !has_pauses {
                self.known.until(WorkKind::Paused, None).await;
            }
        };
        // This task holds a sender, so the channel never closes.
        tokio::select! {
            _ = self.changes.changed() => {}
            () = due => {}
        }
    }

    async fn finish(&mut self) {
        let is_unsaved = self.changes.borrow().values().any(|pause| !pause.is_stored);
        if is_unsaved && !matches!(timeout(FINAL_WRITE_TIMEOUT, self.refresh()).await, Ok(Ok(()))) {
            warn!("failed to store that a consumer is paused; it runs again at the next start");
        }
    }
}
