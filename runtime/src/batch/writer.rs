//! Runs a worker's batches and leases one at a time on a database with one writer, with the pauses that [`WriterGap`] decides.

use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use handstamp_flow::WriterGap;

pub(super) struct SingleWriter {
    gap: Mutex<WriterGap>,
    clock_origin: Instant,
}

pub(crate) struct WriterPermit<'a> {
    gap: MutexGuard<'a, WriterGap>,
    clock_origin: Instant,
}

impl SingleWriter {
    pub(super) fn new() -> Self {
        Self { gap: Mutex::default(), clock_origin: Instant::now() }
    }

    pub(super) async fn acquire(&self) -> WriterPermit<'_> {
        let mut gap = self.gap.lock().await;
        if let Some(start) = gap.next_start() {
            sleep_until(self.clock_origin + Duration::from(start)).await;
        }
        gap.started(self.clock_origin.elapsed().into());
        WriterPermit { gap, clock_origin: self.clock_origin }
    }
}

impl Drop for WriterPermit<'_> {
    fn drop(&mut self) {
        self.gap.ended(self.clock_origin.elapsed().into());
    }
}
