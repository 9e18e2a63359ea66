//! What a scheduler tells the handler's policy about a batch, and the answer.

use super::sizer::BatchTimes;
use crate::{BatchId, BatchReport, Millis, Order, OrderKey, Outcome, RetryPolicy};

/// A handler's options for failures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureOptions {
    pub(crate) retry: RetryPolicy,
    pub(crate) park_limit: Option<u32>,
    pub(crate) circuit_breaker: bool,
    pub(crate) order: Order,
    /// Whether a `failed` dead letter is retried.
    pub(crate) retries_parked: bool,
    /// See [`QueueConfig::is_leased`](crate::queue::QueueConfig::is_leased).
    pub(crate) is_leased: bool,
}

/// A batch and its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FinishedBatch<M> {
    pub(crate) id: BatchId,
    pub(crate) first: M,
    /// The message key of its culprit, or else of its first message, and how many of its messages have that key.
    pub(crate) key: Option<(OrderKey, usize)>,
    /// Whether later messages wait at the worker for its first, whatever their keys.
    pub(crate) blocks_others: bool,
    /// How many messages it ran, without those that it postponed.
    pub(crate) messages: usize,
    pub(crate) attempt: u32,
    pub(crate) outcome: Outcome,
    pub(crate) report: BatchReport,
}

/// Returns [`FinishedBatch::key`], given each message's key.
pub(crate) fn culprit_key(
    keys: impl Iterator<Item = Option<OrderKey>> + Clone,
    report: BatchReport,
) -> Option<(OrderKey, usize)> {
    // Most batches succeed, and need no key.
    let key = keys.clone().nth(report.culprit.unwrap_or(0)).flatten().filter(|_| report.applied == 0)?;
    Some((key, keys.filter(|other| *other == Some(key)).count()))
}

/// The size and speed of a successful batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommittedBatch {
    pub(crate) messages: usize,
    pub(crate) attempt: u32,
    pub(crate) took: BatchTimes,
    pub(crate) report: BatchReport,
}

impl CommittedBatch {
    /// Returns its duration without the wait for the serial lock.
    pub(crate) fn working_time(&self) -> Millis {
        Millis(self.took.all.0.saturating_sub(self.report.serial_wait.unwrap_or_default().0))
    }
}

/// What happens to the messages of a finished batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// They may be acknowledged.
    Done {
        /// Whether the circuit breaker has closed, so that scheduled retries should run now.
        ends_outage: bool,
    },
    /// They run again at once, in smaller batches. That uses no attempt, because a message may fail only together with
    /// others.
    Split,
    /// They run again at this time.
    RetryAt(Millis),
    /// The message waits until the policy releases it.
    Hold,
    /// The message returns to its source, which delivers it again after this delay.
    Defer(Millis),
    /// The message is parked at once.
    Park,
    /// The message stops the worker.
    Stop,
}
