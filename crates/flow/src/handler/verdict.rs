//! What a scheduler tells the handler's policy about a batch, and the answer.

use super::sizer::BatchTimes;
use crate::{BatchId, BatchReport, Millis, OrderKey, Outcome, RetryPolicy};

/// A handler's options for failures.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailureOptions {
    pub(crate) retry: RetryPolicy,
    pub(crate) park_limit: Option<u32>,
    pub(crate) circuit_breaker: bool,
    /// See [`QueueConfig::is_leased`](crate::queue::QueueConfig::is_leased).
    pub(crate) is_leased: bool,
}

/// A batch and its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FinishedBatch<M> {
    pub(crate) id: BatchId,
    pub(crate) first: M,
    /// See [`Arrival::key`](crate::queue::Arrival::key).
    pub(crate) key: Option<OrderKey>,
    /// How many messages it ran, without those that it postponed.
    pub(crate) messages: usize,
    pub(crate) attempt: u32,
    pub(crate) outcome: Outcome,
    pub(crate) report: BatchReport,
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
        /// Whether the batch reached the park limit, so that the policy has paused the handler.
        reaches_park_limit: bool,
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
