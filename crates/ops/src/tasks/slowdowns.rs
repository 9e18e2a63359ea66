//! Shares a consumer's slowdown between its sources, and stores it, so that it outlasts a restart and an operator can end it.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::Pool;
use tokio::sync::watch;
use tracing::{error, info};

use super::{ConsumerScope, MaintenanceTask};
use handstamp_core::error::BoxError;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::pauses;
use handstamp_inbox::db::{ConsumerId, executable};
use handstamp_inbox::failure::Failure;

/// The names of a worker's slowed consumers.
#[derive(Clone, Debug, Default)]
pub struct Slowdowns(watch::Sender<BTreeSet<&'static str>>);

impl Slowdowns {
    /// Returns a receiver that first yields the current state.
    pub fn subscribe(&self) -> watch::Receiver<BTreeSet<&'static str>> {
        let mut receiver = self.0.subscribe();
        receiver.mark_changed();
        receiver
    }

    pub fn set(&self, consumer: &'static str, is_slowed: bool) {
        match (
            self.0
                .send_if_modified(|all| if is_slowed { all.insert(consumer) } else { all.remove(consumer) }),
            is_slowed,
        ) {
            (false, _) => {}
            (true, false) => info!(consumer, "running at full speed again"),
            (true, true) => error!(
                consumer,
                "every message fails and needs a person, so trying at most one a minute until one succeeds, another build \
                 runs, or `handstamp consumers resume {consumer}`; `handstamp dlq list {consumer}` shows why"
            ),
        }
    }
}

/// Writes this worker's changes to the database, and ends the slowdowns that were ended there.
pub struct SlowdownMonitor<DB: Store> {
    pool: Pool<DB>,
    slowdowns: Slowdowns,
    changes: watch::Receiver<BTreeSet<&'static str>>,
    /// Each consumer, and whether the database had it as slowed.
    consumers: Vec<(&'static str, ConsumerId, bool)>,
    period: Duration,
}

impl<DB: Store> SlowdownMonitor<DB> {
    /// Slows the consumers that an earlier process of this build left slowed.
    pub async fn start(
        pool: &Pool<DB>,
        slowdowns: &Slowdowns,
        scopes: &[ConsumerScope],
        period: Duration,
    ) -> Result<Self, Failure> {
        let (stored, mut consumers) = (pauses::slowed(pool).await?, Vec::new());
        for scope in scopes {
            let is_slowed = match stored.get(&scope.id) {
                Some(build) => *build == executable::current().await,
                None => false,
            };
            slowdowns.set(scope.name, is_slowed);
            consumers.push((scope.name, scope.id, is_slowed));
        }
        Ok(Self {
            pool: pool.clone(),
            slowdowns: slowdowns.clone(),
            changes: slowdowns.0.subscribe(),
            consumers,
            period,
        })
    }
}

impl<DB: Store> MaintenanceTask for SlowdownMonitor<DB> {
    const ACTIVITY: &'static str = "checking which consumers are slowed";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let slowed = self.changes.borrow_and_update().clone();
        for (name, id, is_stored) in &mut self.consumers {
            if slowed.contains(name) != *is_stored {
                pauses::set_slowed(&self.pool, *id, executable::current().await, !*is_stored).await?;
                *is_stored = !*is_stored;
            } else if *is_stored && !pauses::slowed(&self.pool).await?.contains_key(id) {
                *is_stored = false;
                self.slowdowns.set(name, false);
            }
        }
        Ok(self.period)
    }

    async fn wait(&mut self, delay: Duration) {
        // This task holds a sender, so the channel never closes.
        tokio::select! {
            _ = self.changes.changed() => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}
