//! Reports the database's jobs that no worker runs. Their own worker cannot, because it is missing.

use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::warn;

use super::MaintenanceTask;
use crate::health::{Health, Warning};
use crate::limiter::Limiter;
use handstamp_core::error::BoxError;
use handstamp_inbox::api::Store;
use handstamp_inbox::jobs::unattended;

pub struct UnattendedMonitor<DB: Store> {
    pool: Pool<DB>,
    health: Health,
    interval: Duration,
    log: Limiter,
}

impl<DB: Store> UnattendedMonitor<DB> {
    pub fn new(pool: &Pool<DB>, health: &Health, interval: Duration) -> Self {
        Self { pool: pool.clone(), health: health.clone(), interval, log: Limiter::default() }
    }
}

impl<DB: Store> MaintenanceTask for UnattendedMonitor<DB> {
    const ACTIVITY: &'static str = "searching for jobs without a worker";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        // Waiting first lets the workers that start together send their heartbeats.
        tokio::time::sleep(self.interval).await;
        let consumers = unattended::consumers(&self.pool).await?;
        let warnings: Vec<_> = consumers.into_iter().map(|consumer| Warning::NoWorker { consumer }).collect();
        if !warnings.is_empty() && self.log.should_log("unattended", Instant::now()).is_some() {
            for warning in &warnings {
                warn!("{warning}");
            }
        }
        self.health.update(|health| health.unattended = warnings);
        Ok(Duration::ZERO)
    }
}
