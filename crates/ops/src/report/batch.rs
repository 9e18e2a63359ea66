//! Reports the result of a batch.

use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::counters::{self, Attempt};
use super::log::BatchLog;
use super::metrics::BatchMetrics;
use super::outcomes::Outcomes;
use super::scheduler::SchedulerReport;
use super::{ConsumerReport, lock};
use handstamp_inbox::apply::{BatchDone, BatchFailure};
use handstamp_inbox::failure::{CancelCause, Failure, FailureKind, Reason};
use handstamp_inbox::waiting::WaitingRow;

/// Where a reporter's batches get their messages.
#[derive(Clone, Debug)]
pub enum BatchSource {
    Topic {
        group: Arc<str>,
        topic: Arc<str>,
    },
    Queue(Arc<str>),
    /// Waiting messages.
    Database,
    /// `webhook` or `apply`, whose caller retries.
    Direct(&'static str),
}

impl BatchSource {
    /// Returns the value of the label `topic`.
    pub fn name(&self) -> Arc<str> {
        match self {
            Self::Topic { topic: name, .. } | Self::Queue(name) => Arc::clone(name),
            Self::Database => "database".into(),
            Self::Direct(name) => (*name).into(),
        }
    }

    pub(super) fn is_direct(&self) -> bool {
        matches!(self, Self::Direct(_))
    }

    pub(super) fn is_database(&self) -> bool {
        matches!(self, Self::Database)
    }
}

/// A batch that has ended.
#[derive(Clone, Copy)]
pub struct BatchInfo<'a> {
    pub messages: usize,
    pub attempt: u32,
    pub took: Duration,
    /// Describes where the message at an index came from.
    pub position: &'a (dyn Fn(usize) -> String + Sync),
    /// The row of each message. Empty unless the messages are waiting in the database.
    pub letters: &'a [&'a WaitingRow],
}

/// Reports the batches of one consumer from one source. Dropping it withdraws its scheduler's problems.
pub struct BatchReporter {
    pub(super) consumer: Arc<ConsumerReport>,
    pub(super) source: BatchSource,
    pub(super) log: BatchLog,
    pub(super) metrics: BatchMetrics,
    pub(super) scheduler: Mutex<SchedulerReport>,
    pub(super) outcomes: Mutex<Outcomes>,
}

impl BatchReporter {
    pub(super) fn new(consumer: Arc<ConsumerReport>, source: BatchSource) -> Self {
        let log = match &source {
            BatchSource::Topic { group, .. } => {
                BatchLog::new(consumer.name, Some(Arc::clone(group)), Arc::clone(&consumer.topic_log))
            }
            _ => BatchLog::new(consumer.name, None, Arc::default()),
        };
        Self {
            log,
            metrics: BatchMetrics::new(consumer.name, &source),
            scheduler: Mutex::new(SchedulerReport::new(consumer.name, &source.name())),
            outcomes: Mutex::new(Outcomes::new(consumer.name, &source.name())),
            consumer,
            source,
        }
    }

    pub fn consumer(&self) -> &'static str {
        self.consumer.name
    }

    /// Reports a batch's result, and returns whether it is a failure that counts. That of several messages usually does
    /// not: the batch is reported once the message runs alone.
    ///
    /// What then happens to a waiting message's row is reported separately, such as with [`Self::waiting_closed`].
    pub fn batch_ended(&self, batch: BatchInfo<'_>, result: &Result<BatchDone, BatchFailure>) -> bool {
        match result {
            Ok(done) => {
                self.done(batch, done);
                false
            }
            Err(failed) => self.failed(batch, failed),
        }
    }

    fn done(&self, batch: BatchInfo<'_>, done: &BatchDone) {
        self.metrics.record_batch(done.dispositions.len(), batch.took);
        self.metrics.done(done);
        self.count(done.dispositions.iter().copied().map(Ok));
        // A batch without a transaction proves nothing about the database's health.
        if !done.times.commit.is_zero() {
            self.consumer.health.database_works();
            self.log.database_works();
        }
        // A waiting message was counted and checked when it arrived.
        if !self.source.is_database() {
            self.metrics.received(done);
            self.log.received(batch, done);
        }
        self.log.parked(batch, done);
        lock(&self.outcomes).done(batch, done);
    }

    fn failed(&self, batch: BatchInfo<'_>, failed: &BatchFailure) -> bool {
        let BatchFailure { at, failure, sharing, .. } = failed;
        let kind = failure.kind();
        self.metrics.record_batch(batch.messages, batch.took);
        if let Some(CancelCause::LeftState(state)) = failure.cancel_cause() {
            self.left_state(state);
        }
        if failure.cancel_cause().is_some_and(is_routine) || (self.source.is_database() && only_waits(failed))
        {
            return false;
        }
        let position = (batch.position)(*at);
        if batch.messages > 1
            && (sharing.conflict || matches!(kind, FailureKind::Handler | FailureKind::Rejected))
        {
            self.metrics.split();
            self.log.split(&position, batch.messages, failure);
            return false;
        }
        self.metrics.failed(kind);
        self.count([Err(kind)]);
        lock(&self.outcomes).failed(batch, failed, self.source.is_direct());
        // The executor has parked it outside the batch's transaction.
        if kind == FailureKind::TransactionEnded
            && batch.letters.is_empty()
            && !matches!(self.source, BatchSource::Direct("request"))
        {
            self.metrics.parked(Reason::TransactionEnded);
        }
        if let Some(reason) = failed.parked {
            self.metrics.parked(reason);
        }
        // The caller gets the error, and logs it.
        if self.source.is_direct() {
            return true;
        }
        if matches!(kind, FailureKind::Environment | FailureKind::CommitUnknown) {
            self.consumer.health.database_failed(failure);
        }
        // These park a waiting message at once, which is logged instead.
        let is_final = matches!(
            kind,
            FailureKind::Rejected | FailureKind::Key | FailureKind::Decode | FailureKind::TransactionEnded
        );
        if !(self.source.is_database() && is_final) {
            self.attempt_failed(
                &position,
                batch.letters.get(*at).map(|letter| letter.id),
                batch.attempt,
                failure,
            );
        }
        true
    }

    /// Logs the failure of a statement outside any batch, such as a lease or a probe.
    pub fn statement_failed(&self, failure: &Failure) {
        self.attempt_failed(&self.source.name(), None, 0, failure);
    }

    fn attempt_failed(&self, position: &dyn Display, letter: Option<i64>, attempt: u32, failure: &Failure) {
        let ConsumerReport { name, health, .. } = &*self.consumer;
        if failure.kind() == FailureKind::Handler {
            let error = failure.to_string();
            health.update(|health| drop(health.handler_errors.insert(name, error)));
        }
        if failure.is_registry_outage() {
            health.update(|health| health.registry_failure = Some((Instant::now(), failure.to_string())));
        }
        self.log.attempt_failed(position, letter, attempt, failure);
    }

    /// Returns how many log lines of this kind were suppressed, or `None` if this one is to be suppressed too.
    pub fn should_log(&self, kind: &str) -> Option<u64> {
        self.log.should_log(kind)
    }

    pub(super) fn count(&self, attempts: impl IntoIterator<Item = Attempt>) {
        let mut counts = lock(&self.consumer.counts);
        for attempt in attempts {
            counters::count(&mut counts, attempt);
        }
    }
}

/// Returns whether a cancellation is part of normal scheduling, and so is neither logged nor counted.
fn is_routine(cause: CancelCause) -> bool {
    use CancelCause as C;
    match cause {
        C::Postponed
        | C::BehindWaiting
        | C::BehindFailed
        | C::OldSnapshot
        | C::RateLimited
        | C::OtherServerRun
        | C::LeftState(_) => true,
        C::Interrupted
        | C::Unblocked
        | C::Gap
        | C::CallDue
        | C::CallElsewhere
        | C::RegistryOutage
        | C::RequestInProgress => false,
    }
}

/// Returns whether a waiting message was closed by another actor, or must wait for a peer or for earlier versions.
fn only_waits(failed: &BatchFailure) -> bool {
    failed.failure.kind() == FailureKind::Superseded
        || failed.is_behind_peer()
        || failed.failure.reason() == Some(Reason::Early)
}
