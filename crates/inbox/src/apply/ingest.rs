//! Runs the batches that store messages at the times that [`IngestThrottle`] chooses.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use handstamp_flow::IngestThrottle;

pub(super) struct IngestGate {
    zero: Instant,
    throttle: Mutex<IngestThrottle>,
}

impl IngestGate {
    pub(super) fn new() -> Self {
        Self { zero: Instant::now(), throttle: Mutex::default() }
    }

    pub(super) fn leased(&self, messages: usize, workers: usize) {
        self.throttle().leased(self.zero.elapsed().into(), messages, workers);
    }

    pub(super) async fn run<T>(&self, batch: impl Future<Output = T>) -> T {
        let start = self.throttle().reserve(self.zero.elapsed().into());
        sleep_until(self.zero + Duration::from(start)).await;
        let started = Instant::now();
        let ended = batch.await;
        self.throttle().stored(started.elapsed().into());
        ended
    }

    fn throttle(&self) -> MutexGuard<'_, IngestThrottle> {
        self.throttle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
