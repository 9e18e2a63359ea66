//! Tells the operator how handlers are batched.

use sqlx::Pool;
use tracing::{debug, info, warn};

use crate::maintenance::BatchModeMetrics;
use handstamp_flow::BatchMode;
use handstamp_inbox::store::Store;
use handstamp_inbox::store::transaction::within;

/// Warns if row-security policies read settings that can leak between the messages of these consumers' batches.
pub async fn check_row_security<DB: Store>(pool: &Pool<DB>, consumers: &[&str]) {
    if consumers.is_empty() {
        return;
    }
    match within(DB::STATEMENT_TIMEOUT, async { DB::policy_settings(&mut *pool.acquire().await?).await })
        .await
    {
        Ok(settings) if settings.is_empty() => {}
        Ok(settings) => warn!(
            consumers = consumers.join(", "),
            "row-security policies read {}, and a message inherits such settings from the previous message of its \
             batch. Set them at the start of every handler call, as an `around` hook does, or set `batch = 1`",
            settings.join(", ")
        ),
        Err(error) => warn!("failed to check row-security policies for custom settings: {error}"),
    }
}

/// Publishes a handler's batch mode to the log and the metrics.
pub struct BatchModeReporter {
    consumer: &'static str,
    metrics: BatchModeMetrics,
    has_logged: bool,
    has_warned: bool,
}

impl BatchModeReporter {
    pub fn new(consumer: &'static str, topic: &str) -> Self {
        let metrics = BatchModeMetrics::new(consumer, topic);
        metrics.set(BatchMode::Parallel);
        Self { consumer, metrics, has_logged: false, has_warned: false }
    }

    pub fn left_state(&mut self, state: &str) {
        if !std::mem::replace(&mut self.has_warned, true) {
            warn!(
                consumer = self.consumer,
                "the handler changes {state}, which the next message of a batch would see; the batch was rolled back, \
                 and each message now gets its own transaction. Set `batch = 1` to start that way"
            );
        }
    }

    pub fn set(&mut self, mode: BatchMode) {
        let consumer = self.consumer;
        self.metrics.set(mode);
        debug!(consumer, ?mode, "the batch mode changed");
        if mode == BatchMode::Single && !std::mem::replace(&mut self.has_logged, true) {
            info!(
                consumer,
                "batches conflict on locks; they now take turns, or messages run one per transaction if that is faster \
                 (see the metric handstamp_batch_mode)"
            );
        }
    }
}
