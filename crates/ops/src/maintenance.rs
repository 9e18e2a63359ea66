//! Metrics for background tasks, such as sweeps.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use metrics::{Counter, Gauge, Label};

use super::names;
use handstamp_inbox::calls::AbandonedCall;
use handstamp_inbox::compact::CollectTree as _;

/// A worker's sweep metrics, by consumer.
pub struct SweepMetrics(BTreeMap<&'static str, Sweeps>);

struct Sweeps {
    pruned: Counter,
    passes: Counter,
    failures: Counter,
    last: Gauge,
    vanished_keys: Counter,
    oldest: Gauge,
    window: Gauge,
    days_until: Gauge,
}

impl SweepMetrics {
    pub fn new(consumers: impl IntoIterator<Item = &'static str>) -> Self {
        let sweeps = |consumer| {
            let labels = consumer_labels(consumer);
            Sweeps {
                pruned: names::FORGOTTEN_KEYS.counter(&labels),
                passes: names::SWEEPS.counter(&result_labels(consumer, "complete")),
                failures: names::SWEEPS.counter(&result_labels(consumer, "failed")),
                last: names::LAST_SWEEP.gauge(&labels),
                vanished_keys: names::SQUEEZED_SWEEPS.counter(&labels),
                oldest: names::OLDEST_KEY.gauge(&labels),
                window: names::WINDOW.gauge(&labels),
                days_until: names::DAYS_UNTIL.gauge(&labels),
            }
        };
        Self(consumers.into_iter().map(|consumer| (consumer, sweeps(consumer))).collect_map())
    }

    /// Records a completed sweep.
    pub fn swept(
        &self,
        consumer: &str,
        deleted: u64,
        window: Duration,
        oldest: Option<SystemTime>,
        vanished: bool,
    ) {
        let Some(sweeps) = self.0.get(consumer) else { return };
        sweeps.passes.increment(1);
        sweeps.last.set(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        sweeps.pruned.increment(deleted);
        sweeps.vanished_keys.increment(u64::from(vanished));
        sweeps.window.set(window);
        // Report 0 if there are no keys.
        let oldest = oldest.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        sweeps.oldest.set(oldest.unwrap_or_default());
    }

    /// Records the Unix time, in seconds, up to which daily tables exist.
    pub fn set_days_until(&self, consumer: &str, time: i64) {
        if let Some(sweeps) = self.0.get(consumer) {
            sweeps.days_until.set(Duration::from_secs(time.unsigned_abs()));
        }
    }

    pub fn failed(&self, consumer: &str) {
        if let Some(sweeps) = self.0.get(consumer) {
            sweeps.failures.increment(1);
        }
    }
}

/// Gauges of abandoned external calls, by consumer.
pub struct CallMetrics(BTreeMap<&'static str, Gauge>);

impl CallMetrics {
    pub fn new(consumers: impl IntoIterator<Item = &'static str>) -> Self {
        let gauge = |consumer| (consumer, names::ABANDONED_CALLS.gauge(&consumer_labels(consumer)));
        Self(consumers.into_iter().map(gauge).collect_map())
    }

    pub fn set_abandoned(&self, calls: &[AbandonedCall]) {
        for (consumer, abandoned) in &self.0 {
            let own = calls.iter().filter(|call| call.consumer == *consumer);
            abandoned.set(own.fold(0.0, |count, _| count + 1.0));
        }
    }
}

pub(crate) fn unretried_gauge(consumer: &'static str) -> Gauge {
    names::UNRETRIED.gauge(&consumer_labels(consumer))
}

/// Metrics for a consumer's backlog of stored messages.
pub struct StoredMetrics {
    messages: Gauge,
    oldest: Gauge,
}

impl StoredMetrics {
    pub fn new(consumer: &'static str) -> Self {
        let labels = consumer_labels(consumer);
        Self { messages: names::STORED_MESSAGES.gauge(&labels), oldest: names::STORED_OLDEST.gauge(&labels) }
    }

    /// Records the backlog's size, and the Unix time of its oldest entry in seconds.
    pub fn set_backlog(&self, messages: i64, oldest: Option<i64>) {
        self.messages.set(Duration::from_secs(messages.unsigned_abs()));
        self.oldest.set(Duration::from_secs(oldest.unwrap_or_default().unsigned_abs()));
    }
}

/// Records how many of a group's partitions no worker of this database reads.
pub fn set_unread_partitions(group: &str, partitions: usize) {
    names::UNREAD.gauge(&[Label::new("group", group.to_owned())]).set(crate::metrics::float(partitions));
}

pub(crate) fn heartbeat_written(consumer: &'static str) {
    names::HEARTBEAT
        .gauge(&consumer_labels(consumer))
        .set(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
}

fn consumer_labels(consumer: &'static str) -> [Label; 1] {
    [Label::from_static_parts("consumer", consumer)]
}

fn result_labels(consumer: &'static str, result: &'static str) -> [Label; 2] {
    [Label::from_static_parts("consumer", consumer), Label::from_static_parts("result", result)]
}
