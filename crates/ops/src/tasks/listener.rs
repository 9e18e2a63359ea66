//! Wakes a worker when another process has committed a job. Polling finds whatever this misses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use sqlx::Pool;
use tracing::debug;

use super::MaintenanceTask;
use super::poller::{KnownWork, WorkKind};
use handstamp_core::error::BoxError;
use handstamp_flow::poll::Wakeups;
use handstamp_inbox::api::Store;
use handstamp_inbox::compact::CollectTree as _;

const RECONNECT_DELAY: Duration = Duration::from_secs(5);

pub struct JobListener<DB: Store> {
    pool: Pool<DB>,
    known: KnownWork,
    consumers: BTreeMap<&'static str, Wakeups>,
    clock_origin: Instant,
}

impl<DB: Store> JobListener<DB> {
    /// Returns `None` if there is no consumer to wake.
    pub fn new(
        pool: &Pool<DB>,
        known: &KnownWork,
        consumers: impl Iterator<Item = &'static str>,
    ) -> Option<Self> {
        let consumers: BTreeMap<_, _> = consumers.map(|name| (name, Wakeups::default())).collect_map();
        (!consumers.is_empty()).then(|| Self {
            pool: pool.clone(),
            known: known.clone(),
            consumers,
            clock_origin: Instant::now(),
        })
    }
}

impl<DB: Store> MaintenanceTask for JobListener<DB> {
    const ACTIVITY: &'static str = "listening for jobs";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let Self { pool, known, consumers, clock_origin } = self;
        let wake = |consumer: &str| {
            // While deleted rows make a search expensive, jobs gather until the next poll.
            if known.backoff().is_zero()
                && consumers
                    .get_mut(consumer)
                    .is_some_and(|wakeups| wakeups.admit(clock_origin.elapsed().into()))
            {
                known.waker((WorkKind::Due, consumer.to_owned())).notify_one();
            }
        };
        let Err(error) = handstamp_inbox::jobs::listen(pool, wake).await;
        // The poller reports a database outage.
        debug!(%error, "failed to listen for jobs; polling finds them meanwhile");
        Ok(RECONNECT_DELAY)
    }
}
