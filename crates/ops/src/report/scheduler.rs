//! Reports the state of a handler's scheduler: its circuit breaker, its batch mode and messages that block others.

use std::fmt::Display;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use tracing::{debug, error, info, warn};

use super::metrics::SchedulerGauges;
use super::{BatchReporter, lock};
use crate::health::Problem;
use handstamp_core::escape::Escaped;
use handstamp_core::message::Message;
use handstamp_flow::BatchMode;
use handstamp_inbox::api::Store;
use handstamp_inbox::apply::Consumer;

/// How long a batch may exceed twice its handler's timeout before it is reported.
const OVERDUE_MARGIN: Duration = Duration::from_secs(10);

/// What has been reported about a scheduler.
pub(super) struct SchedulerReport {
    gauges: SchedulerGauges,
    is_circuit_open: bool,
    has_logged_conflicts: bool,
    has_logged_state: bool,
}

impl SchedulerReport {
    pub(super) fn new(consumer: &'static str, source: &Arc<str>) -> Self {
        let gauges = SchedulerGauges::new(consumer, source);
        Self { gauges, is_circuit_open: false, has_logged_conflicts: false, has_logged_state: false }
    }
}

impl BatchReporter {
    pub fn set_circuit(&self, is_open: bool) {
        let consumer = self.consumer();
        let mut reported = lock(&self.scheduler);
        if replace(&mut reported.is_circuit_open, is_open) == is_open {
            return;
        }
        let source = &*self.source.name();
        if is_open {
            error!(
                consumer,
                source,
                "most messages fail: opening the circuit breaker and probing until the handler recovers"
            );
        } else {
            info!(consumer, source, "the handler recovered: closing its circuit breaker");
        }
        let gauge = &reported.gauges.circuit_open;
        self.consumer.health.update(|health| gauge.set(u8::from(health.circuit(consumer, is_open))));
    }

    /// `overdue` names a message that is retried for so long that it blocks its source, and its most recent error.
    pub fn set_retrying(&self, overdue: Option<(String, String)>) {
        let consumer = self.consumer();
        let source = self.source.name();
        lock(&self.scheduler).gauges.no_progress.set(u8::from(overdue.is_some()));
        let problem = overdue.map(|(message, error)| Problem::NoProgress {
            consumer,
            source: Arc::clone(&source),
            message,
            error,
        });
        self.consumer.health.update(|health| health.retrying(consumer, &source, problem));
    }

    pub fn set_batch_mode(&self, mode: BatchMode) {
        let consumer = self.consumer();
        let mut reported = lock(&self.scheduler);
        reported.gauges.set_batch_mode(mode);
        debug!(consumer, ?mode, "the batch mode changed");
        if mode == BatchMode::Single && !replace(&mut reported.has_logged_conflicts, true) {
            info!(
                consumer,
                "batches conflict on locks; they now take turns, or messages run one per transaction if that is faster \
                 (see the metric handstamp_batch_mode)"
            );
        }
    }

    pub(super) fn left_state(&self, state: &str) {
        if !replace(&mut lock(&self.scheduler).has_logged_state, true) {
            warn!(
                consumer = self.consumer(),
                "the handler changes {state}, which the next message of a batch would see; the batch was rolled back, \
                 and each message now gets its own transaction. Set `batch = 1` to start that way"
            );
        }
    }

    /// Logs a message that keeps hitting a database error while others succeed.
    pub fn stuck(&self, position: &dyn Display, key: Option<&str>, cause: &str) {
        if let Some(repeats) = self.should_log("is stuck") {
            error!(
                group = self.log.group(), consumer = self.consumer(), %position, key, repeats,
                "this message keeps hitting a database error and blocks later ones; look for a lock that its handler \
                 needs, or set `on_stuck = park`: {}", Escaped(cause)
            );
        }
    }

    /// Logs a batch that has outlived its handler's `timeout`, which cannot interrupt a handler that blocks its thread.
    pub fn check_running(
        &self,
        handler: &Consumer<impl Store>,
        position: &dyn Display,
        first: &Message,
        messages: usize,
        elapsed: Duration,
    ) {
        let options = handler.options();
        // After an external call, the executor waits for the database indefinitely.
        let is_overdue = options.lease.is_none() && elapsed > options.timeout * 2 + OVERDUE_MARGIN;
        if is_overdue && let Some(repeats) = self.should_log("overdue") {
            error!(
                group = self.log.group(), consumer = self.consumer(), %position, key = handler.logged_key(first),
                messages, repeats,
                "the handler has been running for {} s despite its `timeout`, so it probably blocks its thread; move \
                 blocking code to `tokio::task::spawn_blocking`", elapsed.as_secs()
            );
        }
    }
}

impl Drop for BatchReporter {
    fn drop(&mut self) {
        self.set_circuit(false);
        self.set_retrying(None);
    }
}
