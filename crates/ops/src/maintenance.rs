//! Metrics for background tasks, such as sweeps and replays.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use metrics::{Counter, Gauge, Label};

use super::names;
use handstamp_flow::BatchMode;
use handstamp_inbox::store::leases::AbandonedCall;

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
        Self(consumers.into_iter().map(|consumer| (consumer, sweeps(consumer))).collect())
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
        Self(consumers.into_iter().map(gauge).collect())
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

/// A worker's dead letter replay metrics, by consumer.
pub struct ReplayMetrics(BTreeMap<&'static str, Replays>);

struct Replays {
    closed: Counter,
    failed: Counter,
    duplicates: Counter,
}

impl ReplayMetrics {
    pub fn new(consumers: impl IntoIterator<Item = &'static str>) -> Self {
        let replays = |consumer| {
            let cause = Label::from_static_parts("cause", "replay");
            let [consumer_label] = consumer_labels(consumer);
            Replays {
                closed: names::REPLAYS.counter(&result_labels(consumer, "closed")),
                failed: names::REPLAYS.counter(&result_labels(consumer, "failed")),
                duplicates: names::DUPLICATES.counter(&[consumer_label, cause]),
            }
        };
        Self(consumers.into_iter().map(|consumer| (consumer, replays(consumer))).collect())
    }

    /// Records a replay that closed its dead letter. `duplicate` means that the key was already applied.
    pub fn closed(&self, consumer: &str, duplicate: bool) {
        if let Some(replays) = self.0.get(consumer) {
            replays.closed.increment(1);
            replays.duplicates.increment(u64::from(duplicate));
        }
    }

    /// Records a failed replay, which leaves its dead letter open.
    pub fn failed(&self, consumer: &str) {
        if let Some(replays) = self.0.get(consumer) {
            replays.failed.increment(1);
        }
    }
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

/// The gauge of a consumer's circuit breaker.
pub struct CircuitMetrics(Gauge);

impl CircuitMetrics {
    pub fn new(consumer: &'static str) -> Self {
        Self(names::CIRCUIT_OPEN.gauge(&consumer_labels(consumer)))
    }

    pub fn set(&self, is_open: bool) {
        self.0.set(u8::from(is_open));
    }
}

/// The gauges of a handler's batch mode on one topic.
pub struct BatchModeMetrics(Vec<(BatchMode, Gauge)>);

impl BatchModeMetrics {
    pub fn new(consumer: &'static str, topic: &str) -> Self {
        let modes = [
            (BatchMode::Parallel, "parallel"),
            (BatchMode::Turns, "turns"),
            (BatchMode::Single, "single"),
            (BatchMode::Isolated, "isolated"),
        ];
        let labels = |mode| {
            [
                Label::new("consumer", consumer),
                Label::new("topic", topic.to_owned()),
                Label::new("mode", mode),
            ]
        };
        Self(modes.map(|(mode, name)| (mode, names::BATCH_MODE.gauge(&labels(name)))).into())
    }

    pub fn set(&self, current: BatchMode) {
        for (mode, gauge) in &self.0 {
            gauge.set(u8::from(*mode == current));
        }
    }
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
