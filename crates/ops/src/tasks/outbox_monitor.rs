//! Reports the outbox backlog, including destinations that this worker does not relay.

use std::error::Error;
use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::{info, warn};

use super::MaintenanceTask;
use super::poller::{KnownWork, WorkKind};
use crate::health::{Health, OutboxHealth, Warning};
use crate::limiter::Limiter;
use crate::metrics::OutboxMetrics;
use handstamp_core::error::BoxError;
use handstamp_inbox::api::Store;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::outbox::{self, Depth};
use handstamp_inbox::retention;

/// The age in seconds at which an unsent event is reported.
const MAX_AGE: i64 = 60;
const MAX_COUNT: i64 = 100_000;
/// The delay after a denied read. Each one writes an error to the server's log.
pub(crate) const DENIED_DELAY: Duration = Duration::from_hours(1);

pub struct OutboxMonitor<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    health: Health,
    period: Duration,
    /// Whether the worker is known to write or relay events.
    has_outbox: bool,
    /// The backlog that the last pass found.
    pending: i64,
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
            has_outbox: true,
            pending: 0,
            metrics: OutboxMetrics::new(),
            log: Limiter::default(),
        }
    }

    /// Creates the monitor of a worker that has no outbox, for the events that SQL or other processes write. It does not
    /// use the worker's poll, which must succeed even if the role cannot read the outbox.
    pub fn without_outbox(pool: &Pool<DB>, health: &Health, period: Duration) -> Self {
        Self { has_outbox: false, ..Self::new(pool, &KnownWork::default(), health, period) }
    }

    /// A process has one set of gauges, so a worker without an outbox clears only a backlog that it has reported.
    fn set_backlog(&mut self, pending: i64, oldest: Option<i64>) {
        if self.has_outbox || pending > 0 || self.pending > 0 {
            self.metrics.set_backlog(pending, oldest);
        }
        self.pending = pending;
    }

    async fn report(&mut self) -> Result<(), Failure> {
        let (now, depths) = if self.known.has(WorkKind::Events, None) {
            (retention::now(&self.pool).await?.unix(), outbox::depths(&self.pool).await?)
        } else {
            Default::default()
        };
        let total = |count: fn(&Depth) -> i64| depths.values().map(count).sum::<i64>().min(MAX_COUNT);
        let (pending, refused) = (total(|depth| depth.events), total(|depth| depth.refused));
        self.set_backlog(pending, depths.values().filter_map(|depth| depth.oldest).min());

        let (pending, refused) = (pending.unsigned_abs(), refused.unsigned_abs());
        let mut warnings =
            Vec::from_iter((refused > 0).then_some(Warning::OutboxRefused { events: refused }));
        for (destination, depth) in depths {
            // Refused events have their own warning.
            if depth.refused == 0 && depth.oldest.is_some_and(|oldest| now - oldest >= MAX_AGE) {
                let should_log = self.log.should_log(&destination, Instant::now()).is_some();
                let warning = Warning::OutboxDelayed { destination, events: depth.events.unsigned_abs() };
                if should_log {
                    warn!("{warning}");
                }
                warnings.push(warning);
            }
        }
        let counts = self.has_outbox.then_some(OutboxHealth { pending, refused });
        self.health.update(|health| health.outbox_counted(counts, warnings));
        Ok(())
    }
}

impl<DB: Store> MaintenanceTask for OutboxMonitor<DB> {
    const ACTIVITY: &'static str = "counting outbox events";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        if self.has_outbox {
            self.report().await?;
            return Ok(self.period.max(self.known.backoff()));
        }
        // Waiting first lets a relay that starts together with this worker send its backlog.
        tokio::time::sleep(self.period).await;
        match self.report().await {
            Err(failure) if is_denied(&failure) => {
                info!("this worker does not report unsent events, because its role cannot read the outbox");
                self.set_backlog(0, None);
                self.health.update(|health| health.outbox_counted(None, Vec::new()));
                Ok(DENIED_DELAY)
            }
            result => Ok(result.map(|()| Duration::ZERO)?),
        }
    }
}

pub(crate) fn is_denied(failure: &Failure) -> bool {
    const INSUFFICIENT_PRIVILEGE: &str = "42501";
    let first: &(dyn Error + 'static) = failure.get_ref();
    std::iter::successors(Some(first), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<sqlx::Error>()?.as_database_error()?.code())
        .any(|code| code == INSUFFICIENT_PRIVILEGE)
}
