//! Protects a worker's first messages from a restart loop, in which they are the ones that need a rescue.
//!
//! Until they are safe, the worker's handlers wait, and the queue's row counts the worker as an unsafe start. A worker
//! that dies stays counted, which delays the next one.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::feed::Binding;
use crate::context::lock;
use handstamp_flow::queue::start_delay;
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::queues::{self, Starts};
use handstamp_inbox::failure::Failure;

/// How often a waiting worker checks whether the counted ones were only starting.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long received messages wait for the count to change.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct StartGate {
    hold: Mutex<Option<watch::Receiver<()>>>,
    is_counted: AtomicBool,
    has_received: AtomicBool,
}

impl StartGate {
    pub(super) fn hold_handlers<DB: Store>(&self, binding: &Binding<DB>) {
        *lock(&self.hold) = Some(binding.context.rescues.subscribe());
    }

    pub(super) fn release_handlers(&self) {
        lock(&self.hold).take();
    }

    /// Waits out a restart loop. `has_limit` says whether the broker is known to limit deliveries.
    pub(super) async fn before_first_poll<DB: Store>(
        &self,
        binding: &Binding<DB>,
        has_limit: bool,
    ) -> Result<(), Failure> {
        let (began, mut starts) = (Instant::now(), count(binding, Starts::Read).await?);
        let delay = Duration::from(start_delay(starts));
        while starts > 0 && began.elapsed() < delay {
            self.release_handlers();
            sleep(POLL_INTERVAL).await;
            starts = count(binding, Starts::Read).await?;
        }
        if starts > 0 {
            let (consumer, source) = (binding.consumer.name(), &*binding.name);
            warn!(
                consumer,
                source,
                starts,
                "workers died just after they began to receive; waited {delay:?} to save deliveries"
            );
        }
        if has_limit {
            self.hold_handlers(binding);
            count(binding, Starts::Increment).await?;
            self.is_counted.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The first messages may come after empty polls, and may be the first sign of a limit.
    pub(super) async fn after_poll<DB: Store>(&self, binding: &Binding<DB>, is_empty: bool, has_limit: bool) {
        if self.has_received.fetch_or(!is_empty, Ordering::Relaxed) {
            return;
        }
        if is_empty {
            self.open(binding).await;
        } else if has_limit {
            self.hold_handlers(binding);
            if !self.is_counted.swap(true, Ordering::Relaxed) {
                try_count(binding, Starts::Increment).await;
            }
        }
    }

    /// Stops counting this worker. Only messages that became safe show that a restart loop is over.
    pub(super) async fn open<DB: Store>(&self, binding: &Binding<DB>) {
        if self.is_counted.swap(false, Ordering::Relaxed) {
            let has_received = self.has_received.load(Ordering::Relaxed);
            try_count(binding, if has_received { Starts::Clear } else { Starts::Decrement }).await;
        }
        self.release_handlers();
    }
}

async fn count<DB: Store>(binding: &Binding<DB>, change: Starts) -> Result<u32, Failure> {
    queues::starts(&binding.context.pool, (binding.id, &binding.name), change).await
}

async fn try_count<DB: Store>(binding: &Binding<DB>, change: Starts) {
    if !matches!(timeout(COUNT_TIMEOUT, count(binding, change)).await, Ok(Ok(_))) {
        debug!(?change, "failed to count a queue's starts");
    }
}
