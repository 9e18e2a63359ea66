//! Tracks the external calls whose writes are being retried. No scheduler sees those retries, because their batches still run.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::context::lock;
use handstamp_inbox::apply::DelayedWrite;

/// One consumer's delayed writes. An entry ends when its call drops it.
#[derive(Default)]
pub(crate) struct DelayedWrites(Mutex<Vec<Weak<DelayedWrite>>>);

impl DelayedWrites {
    pub(super) fn add(&self, write: &Arc<DelayedWrite>) {
        let mut writes = lock(&self.0);
        writes.retain(|write| write.strong_count() > 0);
        writes.push(Arc::downgrade(write));
    }

    /// Describes the oldest and its error, if it has lasted for `limit`.
    pub(crate) fn overdue(&self, limit: Duration) -> Option<(String, String)> {
        let oldest = lock(&self.0).iter().filter_map(Weak::upgrade).min_by_key(|write| write.since)?;
        let key = oldest.failure.key().unwrap_or_default();
        (oldest.since.elapsed() >= limit)
            .then(|| (format!("the write after the external call for `{key}`"), oldest.failure.to_string()))
    }
}
