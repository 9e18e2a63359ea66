//! What a batch is asked to do and how it ended. A batch is one attempt at one or more messages, from any source.

use std::time::Duration;

use crate::Millis;

/// How many messages a transaction may store, whatever the handler's `batch`.
pub const STORE_BATCH: usize = 500;

/// What to do with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransactionTask {
    /// Call the handler.
    Apply,
    /// Write a dead letter.
    Park,
}

/// How a batch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// Every record was applied, parked or deduplicated, and the progress row was committed at the batch's watermark.
    Done,
    /// Every record was skipped, and nothing was written.
    Skipped,
    /// The database or the connection failed. The scheduler retries indefinitely, unless `parks_stuck` applies.
    Environment,
    /// The commit's outcome is unknown. The scheduler reruns the records, and the inbox deduplicates them.
    Unknown,
    /// The handler failed. This counts as an attempt if the record ran alone.
    Failed,
    /// A record can never be applied, so `on_failure` applies regardless of remaining attempts.
    Rejected,
    /// The batch was cancelled before it committed.
    Cancelled,
    /// The database lost acknowledged commits from the progress row.
    WentBack,
    /// The worker is fenced: the progress row was reset, or belongs to another topic.
    Superseded,
    /// The handler ended the transaction itself. A retry could repeat its effects.
    TransactionEnded,
    /// A configuration error prevents any message from running.
    Misconfigured,
}

/// The timings, counts and failure details of a finished batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
pub struct BatchReport {
    /// How long BEGIN took.
    pub round_trip: Duration,
    /// The time spent in handler calls.
    pub handlers: Millis,
    /// How many of its records the handler applied.
    pub applied: usize,
    /// How many it stored for later.
    pub stored: usize,
    /// How many of its records became dead letters.
    pub parked: usize,
    /// How many of those will be retried on a schedule.
    pub scheduled: usize,
    /// How many records were not attempted, because they are blocked behind a dead letter.
    pub blocked: usize,
    /// The retry delay that the handler requested.
    pub retry_after: Option<Millis>,
    /// Whether the failure occurred in the handler, after BEGIN and the claim succeeded.
    pub in_handler: bool,
    /// Whether the error describes the data, such as a constraint violation. It is no sign of an outage.
    pub is_data_error: bool,
    /// Whether the circuit breaker covers the failure even if the handler's options disable it. See
    /// [`CallEnd::needs_breaker`](crate::CallEnd::needs_breaker).
    pub needs_breaker: bool,
    /// Whether an external call went unanswered, and only an operator can find out whether it acted.
    pub needs_lookup: bool,
    /// The index of the record whose handler call failed, if the failure belongs to one call. For a committed batch, the
    /// index of its last parked record.
    pub culprit: Option<usize>,
    /// Whether it failed because of another transaction's locks or writes, with several messages or in serial mode.
    pub conflict: bool,
    /// How long it waited for the handler's serial lock, if it took that.
    pub serial_wait: Option<Millis>,
    /// Whether a peer had fallen back to single messages.
    pub saw_fallback: bool,
    /// Whether the handler left state in the transaction that the next message would see.
    pub left_state: bool,
    /// Whether the isolation level is above READ COMMITTED.
    pub uses_snapshot: bool,
    /// Whether the culprit is behind waiting messages of its ordering unit. That is no failure.
    pub is_behind_stored: bool,
    /// Whether the first of those has failed.
    pub is_behind_failed: bool,
    /// Whether the handler asked to be called again after `retry_after`, without failing.
    pub is_postponed: bool,
    /// How many of its last records it left for the next batch, because it ran out of time.
    pub postponed: usize,
    /// How many subtransactions have written, if it has several messages and the server reports it.
    pub subtransactions: Option<u32>,
}
