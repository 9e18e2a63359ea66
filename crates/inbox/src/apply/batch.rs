use std::mem::take;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::{WaitingOrigin, units};
use crate::api::HandlerSpec;
use crate::failure::{CancelCause, Condition, Failure, FailureKind, Reason};
use crate::transaction::Tracking;
use handstamp_core::key::Key;
use handstamp_core::message::Message;
use handstamp_flow::{AbortReason, BatchReport, Cause, Coordination, Disposition, Millis, Outcome};

/// One attempt to process a message or a batch in a single transaction.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// Where the messages come from.
    pub origin: Origin,
    /// What to do.
    pub task: Task,
    /// How it coordinates with the consumer's other batches. `None` if no scheduler started it.
    pub coordination: Option<Coordination>,
    /// The message that its scheduler expects to run next. The commit may claim it.
    /// The driver drops it if it starts elsewhere.
    pub next: Weak<NextMessage>,
}

/// A message that follows a batch, in a batch of its own.
#[derive(Debug)]
pub struct NextMessage {
    pub message: Message,
    pub origin: Origin,
}

/// Where a batch's messages come from.
#[derive(Clone, Debug)]
pub enum Origin {
    /// One or more partitions of a Kafka topic, whose progress rows the transaction advances.
    Log(Vec<Tracking>),
    /// A queue.
    Queue(QueueOrigin),
    /// A call to `apply`, or a webhook. The caller retries, and no worker need be running.
    Direct,
    /// Waiting messages, which the transaction closes.
    Waiting(WaitingOrigin),
}

/// The queue that a batch's messages come from.
#[derive(Clone, Debug)]
pub struct QueueOrigin {
    pub name: Arc<str>,
    /// Each message's ordering unit at the broker. Empty if the handler relies on none.
    pub units: Vec<Option<Bytes>>,
    /// Whether a message that is stored makes the later ones of its unit wait.
    pub keeps_order: bool,
    /// When the server started on which the queue's group was opened. The batch runs on no other.
    pub server_started_ms: Option<i64>,
}

impl From<&str> for QueueOrigin {
    fn from(name: &str) -> Self {
        Self { name: name.into(), units: Vec::new(), keeps_order: false, server_started_ms: None }
    }
}

impl Origin {
    /// Returns the origin of a batch that closes this row, whatever its unit and its schedule.
    pub fn replay(id: i64) -> Self {
        Self::Waiting(WaitingOrigin::unchecked(id))
    }

    /// Returns whether a worker received the messages from a broker.
    pub(super) fn is_broker(&self) -> bool {
        matches!(self, Self::Log(_) | Self::Queue(_))
    }
}

/// What to do with a message.
#[derive(Clone, Debug)]
pub enum Task {
    /// Run the handler.
    Apply,
    /// Park a message that its source could not unwrap, for this reason, without reading it.
    ParkMalformed(String),
    /// Park the message without calling the handler.
    Park {
        /// The dead letter's reason.
        reason: Reason,
        error: String,
        /// The number of attempts made.
        attempts: u32,
    },
    /// Store messages that their broker can no longer keep. Later messages wait until these have run.
    Store {
        /// The number of attempts made.
        attempts: u32,
        /// How long to wait before the next one.
        delay: Duration,
        /// Whether the messages can be read, which needs their schema registry.
        is_readable: bool,
    },
}

impl Task {
    /// Parks a message that crashed the process this many times.
    pub fn park_crashed(times: u32) -> Self {
        let error = format!(
            "the worker crashed {times} times while handling this message (abort, out of memory or kill); \
             fix the cause, then replay it"
        );
        Self::Park { reason: Reason::Crashed, error, attempts: times }
    }
}

impl Batch {
    /// Returns the rows that it closes, if its messages waited in the database.
    pub fn waiting(&self) -> Option<&WaitingOrigin> {
        if let Origin::Waiting(waiting) = &self.origin { Some(waiting) } else { None }
    }

    /// Returns the id of its first waiting message.
    pub(super) fn letter(&self) -> Option<i64> {
        Some(self.waiting()?.rows.first()?.id)
    }

    /// Returns whether its first message is a dead letter with the reason `unknown`.
    pub(super) fn is_unknown(&self) -> bool {
        self.waiting().and_then(|waiting| waiting.rows.first()).is_some_and(|row| row.is_unknown)
    }

    /// See [`BatchRow::submitted_at`](super::BatchRow).
    pub(super) fn submitted_at(&self, index: usize) -> Option<i64> {
        self.waiting()?.rows.get(index)?.submitted_at
    }

    pub(super) fn has_only_jobs(&self) -> bool {
        self.waiting().is_some_and(|waiting| waiting.rows.iter().all(|row| row.submitted_at.is_some()))
    }

    /// Returns whether it stores its messages instead of calling the handler.
    pub(super) fn only_stores(&self, spec: &HandlerSpec) -> bool {
        matches!(self.task, Task::Store { .. }) || (spec.options.workers.is_some() && self.origin.is_broker())
    }

    /// Returns the progress to write for each partition. Empty unless the messages come from a log.
    pub(super) fn partitions(&self) -> &[Tracking] {
        if let Origin::Log(partitions) = &self.origin { partitions } else { &[] }
    }

    /// Creates the batch for a direct call: attempt 1, without progress tracking.
    #[must_use]
    pub fn direct() -> Self {
        Self { attempt: 1, origin: Origin::Direct, task: Task::Apply, coordination: None, next: Weak::new() }
    }
}

/// The result of a successful batch.
#[derive(Debug, Default)]
pub struct BatchDone {
    /// The outcome of each message, in order. It lacks the last ones if the batch postponed them.
    pub dispositions: Vec<Disposition>,
    /// The key of each message, in order.
    pub keys: Vec<Option<Key>>,
    /// The parked messages, in order.
    pub parked: Vec<ParkedMessage>,
    /// How many parked messages failed permanently. Early messages in a sequence count only if too many are waiting.
    pub given_up: usize,
    /// How many of those will be retried on a schedule.
    pub scheduled: usize,
    /// How many messages were not attempted because an earlier dead letter blocks their message key.
    pub blocked: usize,
    /// Each skipped copy of a message that has a final dead letter: its index, and the id of that dead letter.
    pub copies: Vec<(usize, i64)>,
    /// The duplicates, in message order.
    pub duplicates: Vec<Duplicate>,
    /// How many keys are in quotes. The same ids without quotes would not be detected as duplicates.
    pub quoted: usize,
    /// Values that an option could not use as intended.
    pub unusable: Vec<UnusableValue>,
    /// The time spent in each phase.
    pub times: Times,
    /// What a request's handler returned.
    pub reply: Option<crate::api::request::Reply>,
    /// What it learned about sharing transactions and locks.
    pub sharing: SharingReport,
}

impl BatchDone {
    /// Splits the result of a batch that parked nothing by message. What concerns the whole transaction goes to the first.
    pub(super) fn split(mut self) -> Vec<Self> {
        let mut duplicates = take(&mut self.duplicates).into_iter();
        let copies = take(&mut self.copies);
        let messages = take(&mut self.dispositions).into_iter().zip(take(&mut self.keys));
        let part = |(index, (disposition, key))| Self {
            copies: copies.iter().filter(|copy| copy.0 == index).map(|copy| (0, copy.1)).collect(),
            dispositions: vec![disposition],
            keys: vec![key],
            duplicates: duplicates.by_ref().take((disposition == Disposition::Duplicate).into()).collect(),
            ..take(&mut self)
        };
        messages.enumerate().map(part).collect()
    }
}

/// A message that a batch parked.
#[derive(Debug)]
pub struct ParkedMessage {
    pub reason: Reason,
    pub error: String,
    /// The id of its dead letter. `None` if it already had one.
    pub letter: Option<i64>,
}

/// A value in a message that one of the handler's options could not use as intended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnusableValue {
    pub option: &'static str,
    /// What is wrong with the value.
    pub problem: String,
}

/// A message whose key was already applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// Whether the message was redelivered or republished.
    pub cause: Cause,
    /// The time since the key was applied. `None` if it was applied in the same transaction or has been pruned.
    pub age: Option<Duration>,
}

/// The duration of each phase of a batch. Zero for phases that did not run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The round trip that began the last transaction.
    pub begin: Duration,
    /// Time spent claiming keys, including waiting for concurrent claims.
    pub claim: Duration,
    /// Time spent calling handlers and writing their recorded effects.
    pub handlers: Duration,
    /// Time spent in the guard and the commit.
    pub commit: Duration,
}

/// What a batch learned about sharing transactions and locks.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
pub struct SharingReport {
    /// How long it waited for the consumer's lock in serial mode.
    pub serial_wait: Option<Duration>,
    /// Whether a peer has fallen back to single messages.
    pub saw_fallback: bool,
    /// Whether a shared or serial transaction failed because of another transaction's locks or writes.
    pub conflict: bool,
    /// Whether the batch failed because its claim wrongly expected only new keys.
    pub mispredicted: bool,
    /// Whether the isolation level is above READ COMMITTED.
    pub uses_snapshot: bool,
    /// Whether the batch failed because the handler was not yet known to leave savepoints, or to take a role that lacks
    /// privileges on the inbox.
    pub needs_precaution: bool,
    /// How many subtransactions of a batch have written, if the server tells.
    pub subtransactions: Option<u32>,
}

/// The result of a failed batch.
#[derive(Debug)]
pub struct BatchFailure {
    /// The index of the most recently processed message. If a message caused the failure, it is this one.
    pub at: usize,
    /// What went wrong.
    pub failure: Failure,
    /// Whether the failure occurred in a handler or while writing its recorded effects.
    pub in_handler: bool,
    /// The message whose handler call failed, if the failure belongs to one call.
    pub culprit: Option<usize>,
    /// Why the message was then parked, in another transaction. Only a webhook sets it.
    pub parked: Option<Reason>,
    /// What it learned about sharing transactions and locks.
    pub sharing: SharingReport,
}

impl BatchFailure {
    /// Returns the reason to record if the message is parked after this failure.
    pub fn park_reason(&self) -> Option<Reason> {
        let is_stuck = self.in_handler && self.failure.kind() == FailureKind::Environment;
        self.failure.reason().or(is_stuck.then_some(Reason::Stuck))
    }

    /// Returns whether one of the inbox's own statements timed out behind another transaction, such as one that is
    /// applying a duplicate.
    pub fn is_behind_peer(&self) -> bool {
        !self.in_handler && self.failure.condition() == Some(Condition::LockTimeout)
    }

    /// Returns the failure of a batch that must wait for other messages of its ordering unit.
    pub fn waiting() -> Self {
        Self::elsewhere(units::waiting(CancelCause::BehindWaiting))
    }

    /// Wraps a failure that occurred outside the transaction's handler steps.
    pub fn elsewhere(failure: Failure) -> Self {
        Self {
            at: 0,
            failure,
            in_handler: false,
            culprit: None,
            parked: None,
            sharing: SharingReport::default(),
        }
    }
}

/// Summarises the result of a batch of this many messages for its scheduler.
pub fn summarise(ended: &Result<BatchDone, BatchFailure>, messages: usize) -> (Outcome, BatchReport) {
    let (Ok(BatchDone { sharing, .. }) | Err(BatchFailure { sharing, .. })) = ended;
    let report = BatchReport {
        uses_snapshot: sharing.uses_snapshot,
        conflict: sharing.conflict,
        serial_wait: sharing.serial_wait.map(Millis::from),
        saw_fallback: sharing.saw_fallback,
        subtransactions: sharing.subtransactions,
        ..BatchReport::default()
    };
    match ended {
        Ok(done) => {
            let report = BatchReport {
                round_trip: done.times.begin,
                handlers: done.times.handlers.into(),
                applied: done.dispositions.iter().filter(|it| **it == Disposition::Applied).count(),
                stored: done.dispositions.iter().filter(|it| **it == Disposition::Stored).count(),
                parked: done.given_up,
                scheduled: done.scheduled,
                blocked: done.blocked,
                culprit: done.dispositions.iter().rposition(|it| *it == Disposition::Parked),
                postponed: messages - done.dispositions.len(),
                ..report
            };
            (Outcome::of(&done.dispositions), report)
        }
        &Err(BatchFailure { ref failure, at, in_handler, culprit, .. }) => {
            let is_postponed = failure.postponed_for().is_some();
            let retry_after = failure.retry_after().map(Millis::from);
            let is_other_run = failure.cancel_cause() == Some(CancelCause::OtherServerRun);
            (
                if is_other_run { Outcome::WentBack } else { AbortReason::from(failure.kind()).into() },
                BatchReport {
                    retry_after,
                    in_handler,
                    culprit: failure.is_behind_waiting().then_some(at).or(culprit),
                    is_postponed,
                    is_behind_stored: failure.is_behind_waiting(),
                    is_behind_failed: failure.cancel_cause() == Some(CancelCause::BehindFailed),
                    left_state: matches!(failure.cancel_cause(), Some(CancelCause::LeftState(_))),
                    is_data_error: failure.describes_data(),
                    needs_breaker: failure.needs_breaker,
                    needs_lookup: failure.needs_lookup,
                    ..report
                },
            )
        }
    }
}
