//! The metrics of batches. Handles are cached because a lookup costs more than an increment.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Label};

use super::BatchSource;
use crate::metrics::{CounterFamily, DISPOSITIONS, count, float};
use crate::names;
use handstamp_flow::{BatchMode, Cause, Disposition};
use handstamp_inbox::apply::BatchDone;
use handstamp_inbox::failure::{FailureKind, Reason};

/// Metrics for one handler on one source.
pub(super) struct BatchMetrics {
    messages: CounterFamily<Disposition>,
    duplicates: CounterFamily<Cause>,
    duplicate_ages: Histogram,
    quoted: Counter,
    unusable: CounterFamily<&'static str>,
    parked: CounterFamily<Reason>,
    failures: CounterFamily<FailureKind>,
    split: Counter,
    transactions: Counter,
    sizes: Histogram,
    durations: Histogram,
    claims: Histogram,
    handlers: Histogram,
    commits: Histogram,
}

impl BatchMetrics {
    pub(super) fn new(consumer: &'static str, source: &BatchSource) -> Self {
        let dispositions: &[_] = if source.is_database() { &[] } else { &DISPOSITIONS };
        let labels = [Label::new("consumer", consumer), Label::new("topic", source.name())];
        Self {
            messages: CounterFamily::new(names::MESSAGES, &labels, Disposition::as_str, dispositions),
            duplicates: CounterFamily::new(names::DUPLICATES, &labels[..1], cause, &CAUSES),
            duplicate_ages: names::DUPLICATE_AGE.histogram(&labels[..1]),
            quoted: names::QUOTED_KEYS.counter(&labels[..1]),
            unusable: CounterFamily::new(
                names::UNUSABLE_VALUES,
                &labels[..1],
                |option| option,
                &["event_time", "when", "newer"],
            ),
            parked: CounterFamily::new(names::PARKED, &labels, Reason::as_str, &REASONS),
            failures: CounterFamily::new(names::FAILURES, &labels, FailureKind::label, &KINDS),
            split: names::SPLIT.counter(&labels),
            transactions: names::TRANSACTIONS.counter(&labels),
            sizes: names::TRANSACTION_MESSAGES.histogram(&labels),
            durations: names::TRANSACTION_SECONDS.histogram(&labels),
            claims: names::CLAIM_SECONDS.histogram(&labels),
            handlers: names::HANDLER_SECONDS.histogram(&labels),
            commits: names::COMMIT_SECONDS.histogram(&labels),
        }
    }

    /// Records a finished batch, successful or not.
    pub(super) fn record_batch(&self, messages: usize, took: Duration) {
        self.transactions.increment(1);
        self.sizes.record(float(messages));
        self.durations.record(took);
    }

    /// Counts the messages of a successful batch that received them from outside.
    pub(super) fn received(&self, done: &BatchDone) {
        // Most messages in a batch have the same outcome, so count consecutive equal ones together.
        for equal in done.dispositions.chunk_by(|one, other| one == other) {
            self.messages.add(equal[0], count(equal.len()));
        }
        for duplicate in &done.duplicates {
            self.duplicates.add(duplicate.cause, 1);
            if let Some(age) = duplicate.age {
                self.duplicate_ages.record(age);
            }
        }
        self.quoted.increment(count(done.quoted));
        for value in &done.unusable {
            self.unusable.add(value.option, 1);
        }
    }

    pub(super) fn parked(&self, reason: Reason) {
        self.parked.add(reason, 1);
    }

    /// Records the dead letters and timings of a successful batch.
    pub(super) fn done(&self, done: &BatchDone) {
        for parked in &done.parked {
            self.parked(parked.reason);
        }
        let times = [
            (&self.claims, done.times.claim),
            (&self.handlers, done.times.handlers),
            (&self.commits, done.times.commit),
        ];
        for (histogram, took) in times {
            // Skip phases that did not run, which would skew the histogram.
            if !took.is_zero() {
                histogram.record(took);
            }
        }
    }

    /// Records a failed batch.
    pub(super) fn failed(&self, kind: FailureKind) {
        self.failures.add(kind, 1);
    }

    /// Records a batch that was rolled back and split to isolate the failing message.
    pub(super) fn split(&self) {
        self.split.increment(1);
    }
}

/// Metrics for a consumer's messages in the database.
pub(super) struct WaitingMetrics {
    pub(super) closed: Counter,
    pub(super) failed: Counter,
    pub(super) duplicates: Counter,
}

impl WaitingMetrics {
    pub(super) fn new(consumer: &'static str) -> Self {
        let labels = |name, value| [Label::new("consumer", consumer), Label::from_static_parts(name, value)];
        Self {
            closed: names::REPLAYS.counter(&labels("result", "closed")),
            failed: names::REPLAYS.counter(&labels("result", "failed")),
            duplicates: names::DUPLICATES.counter(&labels("cause", "replay")),
        }
    }
}

/// The state of a handler's scheduler on one source.
pub(super) struct SchedulerGauges {
    pub(super) circuit_open: Gauge,
    pub(super) no_progress: Gauge,
    batch_modes: [(BatchMode, Gauge); 4],
}

impl SchedulerGauges {
    pub(super) fn new(consumer: &'static str, source: &Arc<str>) -> Self {
        let labels = [Label::new("consumer", consumer), Label::new("topic", Arc::clone(source))];
        let gauge = |mode| names::BATCH_MODE.gauge(&[&labels[..], &[Label::new("mode", mode)]].concat());
        let this = Self {
            circuit_open: names::CIRCUIT_OPEN.gauge(&labels[..1]),
            no_progress: names::NO_PROGRESS.gauge(&labels),
            batch_modes: [
                (BatchMode::Parallel, gauge("parallel")),
                (BatchMode::Turns, gauge("turns")),
                (BatchMode::Single, gauge("single")),
                (BatchMode::Isolated, gauge("isolated")),
            ],
        };
        this.set_batch_mode(BatchMode::Parallel);
        this
    }

    pub(super) fn set_batch_mode(&self, current: BatchMode) {
        for (mode, gauge) in &self.batch_modes {
            gauge.set(u8::from(*mode == current));
        }
    }
}

const CAUSES: [Cause; 2] = [Cause::Redelivery, Cause::Republish];

fn cause(cause: Cause) -> &'static str {
    match cause {
        Cause::Redelivery => "redelivery",
        Cause::Republish => "republish",
    }
}

/// The reasons for which a message can be parked.
const REASONS: [Reason; 16] = [
    Reason::Failed,
    Reason::Rejected,
    Reason::Resent,
    Reason::Decode,
    Reason::Key,
    Reason::Collision,
    Reason::Late,
    Reason::Blocked,
    Reason::Early,
    Reason::Version,
    Reason::Unknown,
    Reason::Filter,
    Reason::Tombstone,
    Reason::Crashed,
    Reason::Stuck,
    Reason::TransactionEnded,
];

const KINDS: [FailureKind; 11] = [
    FailureKind::Environment,
    FailureKind::CommitUnknown,
    FailureKind::Handler,
    FailureKind::Key,
    FailureKind::Decode,
    FailureKind::Rejected,
    FailureKind::TransactionEnded,
    FailureKind::WentBack,
    FailureKind::Superseded,
    FailureKind::Cancelled,
    FailureKind::Configuration,
];
