//! Counts messages for the console.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use sqlx::Pool;

use super::lock;
use handstamp_inbox::apply::Disposition;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_inbox::store::heartbeats::{self, MessageCounts};
use handstamp_inbox::store::{Store, consumers};

/// How long an [`ActivityWriter`] collects counts before it writes them.
const WRITE_DELAY: Duration = Duration::from_secs(2);

/// How often old heartbeats and counts are deleted.
pub(crate) const PRUNE_INTERVAL: Duration = Duration::from_mins(10);

/// How an attempt ended.
pub type Attempt = Result<Disposition, FailureKind>;

pub(super) fn count(counts: &mut MessageCounts, attempt: Attempt) {
    match attempt {
        Ok(Disposition::Applied) => counts.applied += 1,
        Ok(Disposition::Duplicate | Disposition::LateDuplicate) => counts.duplicates += 1,
        Ok(Disposition::Parked) => counts.parked += 1,
        Ok(_) | Err(FailureKind::Cancelled | FailureKind::Superseded) => {}
        Err(_) => counts.failed += 1,
    }
}

/// Writes the counts of a consumer that runs without a worker. It runs a task only while counts are unwritten.
pub struct ActivityWriter<DB: Store> {
    pool: Pool<DB>,
    consumer: &'static str,
    unwritten: Mutex<Option<MessageCounts>>,
    prune_at: Mutex<Instant>,
}

impl<DB: Store> ActivityWriter<DB> {
    pub fn new(pool: &Pool<DB>, consumer: &'static str) -> Arc<Self> {
        Arc::new(Self {
            pool: pool.clone(),
            consumer,
            unwritten: Mutex::default(),
            prune_at: Mutex::new(Instant::now()),
        })
    }

    pub fn count(self: &Arc<Self>, attempt: Attempt) {
        let mut unwritten = lock(&self.unwritten);
        if unwritten.is_none() {
            let this = Arc::clone(self);
            tokio::spawn(async move {
                tokio::time::sleep(WRITE_DELAY).await;
                if let Err(error) = this.write().await {
                    tracing::debug!(%error, "failed to write message counts; the console will lack them");
                }
            });
        }
        count(unwritten.get_or_insert_default(), attempt);
    }

    async fn write(&self) -> Result<(), Failure> {
        let found = consumers::get(&self.pool, self.consumer).await;
        let (counts, id) = (lock(&self.unwritten).take().unwrap_or_default(), found?.id);
        heartbeats::add_activity(&self.pool, id, counts).await?;
        if *lock(&self.prune_at) > Instant::now() {
            return Ok(());
        }
        *lock(&self.prune_at) = Instant::now() + PRUNE_INTERVAL;
        heartbeats::prune(&self.pool, id).await
    }
}
