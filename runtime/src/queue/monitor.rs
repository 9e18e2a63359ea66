//! Probes a queue's backlog, and records how far the queue is processed. [`QueueStallDetector`] makes the decisions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tracing::warn;

use super::broker::{BrokerFeed, timed_out, with_request_timeout};
use super::feed::Binding;
use handstamp_core::error::BoxError;
use handstamp_core::escape::Escaped;
use handstamp_core::source::{Backlog, SourceError};
use handstamp_flow::queue::{BacklogProbe, QueueStall, QueueStallDetector};
use handstamp_inbox::api::Store;
use handstamp_ops::tasks::MaintenanceTask;

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct QueueMonitor<DB: Store> {
    feed: Arc<BrokerFeed<DB>>,
    detector: QueueStallDetector,
    clock_origin: Instant,
    catch_up_at: Instant,
    /// Each reconnect gets time to show its effect.
    reconnect_at: Instant,
}

impl<DB: Store> QueueMonitor<DB> {
    pub(crate) fn new(feed: &Arc<BrokerFeed<DB>>) -> Self {
        let now = Instant::now();
        Self {
            feed: Arc::clone(feed),
            detector: QueueStallDetector::default(),
            clock_origin: now,
            catch_up_at: now,
            reconnect_at: now,
        }
    }

    fn evaluate(&mut self, backlog: &Result<Backlog, SourceError>, is_busy: bool, idle: Duration) {
        let Binding { context, consumer, name, .. } = &self.feed.binding;
        let patience = context.intervals.retrying;
        let probe = match backlog {
            Err(_) => BacklogProbe::Failed,
            Ok(Backlog { messages: Some(1..), is_approximate: false, .. }) => BacklogProbe::Waiting,
            Ok(_) => BacklogProbe::Clear,
        };
        let stall = self.detector.probed(
            self.clock_origin.elapsed().into(),
            probe,
            (is_busy, idle.into()),
            patience.into(),
        );
        let stalled = stall.map(|stall| match (stall, backlog) {
            (QueueStall::Unreachable, Err(error)) => {
                format!("cannot tell whether messages are waiting: {error}")
            }
            _ => "messages are waiting, but the broker delivers none to any worker".to_owned(),
        });
        if let Some(stalled) = stalled.as_ref().filter(|_| self.reconnect_at <= Instant::now()) {
            warn!(consumer = consumer.name(), source = &**name, "reconnecting: {}", Escaped(stalled));
            self.reconnect_at = Instant::now() + patience;
            self.feed.reconnect.notify_waiters();
        }
        self.feed.metrics.stalled.set(u8::from(stalled.is_some()));
        self.feed.update_health(|queue| queue.stalled = stalled);
    }
}

impl<DB: Store> MaintenanceTask for QueueMonitor<DB> {
    const ACTIVITY: &'static str = "recording a queue's backlog and progress";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let feed = Arc::clone(&self.feed);
        let intervals = feed.binding.context.intervals;
        let mut is_open = feed.is_open.subscribe();
        // Whatever keeps the source closed is reported instead.
        if timeout(intervals.backlog, is_open.wait_for(|is_open| *is_open)).await.is_err() {
            self.detector = QueueStallDetector::default();
            feed.metrics.closed();
            feed.update_health(|queue| (queue.backlog, queue.stalled) = (None, None));
            return Ok(Duration::ZERO);
        }
        let (started, _reporting) = (Instant::now(), feed.reporting.lock().await);
        let run = feed.opened_on();
        let backlog =
            timeout(PROBE_TIMEOUT, feed.source.backlog()).await.unwrap_or_else(|_| Err(timed_out()));
        let (messages, mut done_until) = (backlog.as_ref().ok().and_then(|backlog| backlog.messages), None);
        feed.metrics.probed(messages);
        feed.update_health(|queue| queue.backlog = messages);
        if let Err(error) = &backlog {
            feed.failed("fetch the queue's backlog", error);
        } else if self.catch_up_at <= Instant::now() {
            self.catch_up_at = Instant::now() + intervals.catch_up;
            let fetched = with_request_timeout(feed.source.done_until()).await;
            done_until = fetched
                .inspect_err(|error| feed.failed("fetch the queue's catch-up time", error))
                .unwrap_or_default();
        }
        // The group has gone back meanwhile, so this bookmark may pass lost messages.
        if feed.opened_on() != run {
            return Ok(Duration::ZERO);
        }
        let mut is_busy = feed.has_received.swap(false, Ordering::Relaxed);
        feed.update_health(|queue| is_busy |= queue.held > 0);
        let idle = feed.record(done_until, backlog.as_ref().ok(), is_busy).await?;
        self.evaluate(&backlog, is_busy, idle);
        Ok(intervals.backlog.min(intervals.catch_up).saturating_sub(started.elapsed()))
    }
}
