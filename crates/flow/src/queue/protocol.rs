//! What the queue scheduler and its driver exchange.

use crate::handler::verdict::FailureOptions;
use crate::{
    BatchId, BatchMode, BatchReport, Coordination, MAX_CRASHES, Millis, Order, OrderKey, Outcome, RetryPolicy,
};

/// How many more crashes park a message that always runs beside others when the process crashes.
const MAX_SHARED_CRASHES: u32 = 7;

/// Identifies a delivery. The driver numbers deliveries in the order received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The scheduler's limits, and its handler's options.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they do not depend on each other")]
pub struct QueueConfig {
    /// The maximum number of concurrent batches. At least 1.
    pub max_running: usize,
    /// The maximum number of messages per batch.
    pub batch_size: usize,
    /// The maximum number of unacknowledged messages.
    pub max_messages: usize,
    /// The size of unacknowledged messages at which receiving stops. A batch takes at most an eighth of it.
    pub max_bytes: usize,
    /// How much work to receive in advance. Other workers cannot take those messages.
    pub prefetch: Millis,
    /// Receiving waits while more messages than this are ready, so that each request returns more.
    pub refill_at: usize,
    /// The order that the handler relies on.
    pub order: Order,
    pub retry: RetryPolicy,
    pub park_limit: Option<u32>,
    pub circuit_breaker: bool,
    /// Whether a `failed` dead letter is retried.
    pub retries_parked: bool,
    /// Whether the messages are leased from the database, which keeps their attempts and order. Failed ones wait there.
    pub is_leased: bool,
    /// Whether a commit can claim the next message. See [`QueueBatch::next`].
    pub chains: bool,
    /// How long running batches may take to finish before the source is closed.
    pub drain: Millis,
    /// The seed for retry jitter.
    pub seed: u64,
    /// The Unix time at zero on the scheduler's clock.
    pub unix_time: Millis,
}

impl QueueConfig {
    pub(super) fn failure_options(&self, is_replay: bool) -> FailureOptions {
        let Self { mut retry, park_limit, mut circuit_breaker, order, retries_parked, is_leased, .. } = *self;
        if is_replay {
            (retry.attempts, circuit_breaker) = (1, false);
        }
        FailureOptions { retry, park_limit, circuit_breaker, order, retries_parked, is_leased }
    }
}

/// How long and how often a broker lets a worker hold a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct HoldLimits {
    /// The time after which a delivery expires unless it is extended.
    pub hold: Option<Millis>,
    /// The time after which it expires regardless.
    pub max_hold: Option<Millis>,
    /// The number of deliveries after which the broker drops a message.
    pub deliveries: Option<u32>,
    /// How many unacknowledged messages the broker sends without being asked. `None` if it sends only on request.
    pub prefetch: Option<usize>,
    /// Whether closing the source returns its messages without counting a delivery.
    pub closes_for_free: bool,
}

/// Returns how often a message crashed the process, if its stored count shows that it must be parked.
///
/// An isolated batch adds one to the count, and another if it runs for so long that other batches resume. The parity
/// therefore tells whether the last crash can have had another cause.
pub(super) fn convicting_crashes(count: u32) -> Option<u32> {
    let extra = count.checked_sub(MAX_CRASHES)?;
    (extra % 2 == 0 || extra / 2 >= MAX_SHARED_CRASHES).then_some(MAX_CRASHES + extra / 2)
}

/// A received message.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Arrival {
    /// Messages of one unit are processed in the order received.
    pub unit: Option<OrderKey>,
    /// One batch at a time runs the messages of a group. Unlike in a unit, one that waits lets later ones pass.
    pub group: Option<OrderKey>,
    /// The messages with one key count as one towards the circuit breaker and the park limit.
    pub key: Option<OrderKey>,
    /// Whether that key is its tenant.
    pub has_tenant: bool,
    /// Whether the source leased it as a retry.
    pub was_tried: bool,
    /// Whether it was parked before. It then gets one attempt, which the circuit breaker ignores.
    pub is_replay: bool,
    /// Whether it counts as a retry even without `failures`, because it is a dead letter that will probably fail again.
    pub is_failing: bool,
    pub bytes: usize,
    /// Whether it may have crashed a process before.
    pub redelivered: bool,
    /// How many deliveries count towards the broker's limit, including this one. `None` if the source cannot tell.
    pub deliveries: Option<u32>,
    /// Whether the source could not unwrap it. It then runs alone.
    pub malformed: bool,
    /// The failed attempts that the source has stored.
    pub failures: u32,
}

/// An input from the driver. The driver answers every action that names an event exactly once.
#[derive(Clone, Debug)]
pub enum QueueEvent {
    /// The source is open, or `None` if that failed.
    Opened(Option<HoldLimits>),
    /// A ticket that the scheduler already holds stands for a redelivery of that message.
    Received(Vec<(Ticket, Arrival)>),
    ReceiveFailed,
    Finished {
        batch: BatchId,
        outcome: Outcome,
        report: BatchReport,
    },
    /// The batch did not run, because these crash counts, one per message, differ from the ones it assumed.
    Suspected {
        batch: BatchId,
        crashes: Vec<u32>,
    },
    Acked(Vec<(Ticket, Settlement)>),
    Extended(Vec<(Ticket, Settlement)>),
    /// Whether the database accepted a write.
    Probed(bool),
    Closed,
    /// The handler was paused or resumed. A paused handler closes its source, so that it holds no deliveries.
    Paused(bool),
    /// The handler was slowed on another source or in an earlier process, or is no longer slowed.
    Slowed(bool),
    /// The deadline from `next_wakeup` was reached.
    Tick,
    /// Shut down.
    Drain,
}

/// The result of acknowledging or extending a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settlement {
    Done,
    Expired,
    Failed,
}

/// An instruction to the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueueAction {
    /// Reconnect, and answer with `Opened`.
    Open,
    /// Receive up to this many messages, and answer with `Received` or `ReceiveFailed`.
    Receive(usize),
    /// Let the broker send this many unacknowledged messages from now on.
    Prefetch(usize),
    /// Stop the broker from sending unasked, until the next `Receive`.
    Pause,
    /// End the pending `Receive` early.
    CancelReceive,
    /// Run a batch, and answer with `Finished` or `Suspected`.
    Start(QueueBatch),
    /// Cancel the handlers of all running batches.
    CancelBatches,
    /// Acknowledge, and answer with `Acked`. Keep the deliveries for which that fails.
    Ack(Vec<Ticket>),
    /// Extend by this much, and answer with `Extended`.
    Extend(Vec<Ticket>, Millis),
    /// Return a message to the source, to be retried after `delay`.
    Defer { ticket: Ticket, failures: u32, delay: Millis },
    /// Return these messages to the source untried.
    GiveBack(Vec<Ticket>),
    /// Drop an expired delivery.
    Forget(Ticket),
    /// Release these messages, drop all deliveries, disconnect, and answer with `Closed`.
    Close(Vec<Ticket>),
    /// Write to the database, and answer with `Probed`.
    Probe,
    /// Make the handler's scheduled retries due now, because an outage has ended.
    RetryParked,
    /// The circuit breaker has opened or closed. Sent only to a source that schedules retries itself.
    Circuit { is_open: bool },
    /// Report that the handler is slowed, or that a success has ended that.
    Slowed(bool),
    /// Report that the batch mode changed.
    BatchMode(BatchMode),
    /// Report that this message stops the worker. The scheduler starts draining.
    Stop(Ticket, QueueStop),
}

/// One attempt to process messages in a single transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueBatch {
    pub id: BatchId,
    /// One or more messages, in the order received.
    pub tickets: Vec<Ticket>,
    /// The attempt number, starting at 1. When parking or storing, the number of attempts or crashes so far.
    pub attempt: u32,
    /// Set if the batch parks its only message.
    pub park: Option<ParkReason>,
    /// Set if the batch stores its messages in the database, to run there after this delay.
    pub store: Option<Millis>,
    /// If set, the number of crashes assumed for each message. The driver stores one more while the handler runs.
    pub crashes: Option<u32>,
    /// Whether the driver first compares `crashes` with the stored counts.
    pub verifies_crashes: bool,
    /// Whether no other batch may run, so that a crash is attributed to this message only.
    pub isolated: bool,
    pub coordination: Coordination,
    /// The message that will start as soon as this batch's only message succeeds, unless something else happens first.
    /// The commit may claim it, to save a round trip.
    pub next: Option<Ticket>,
}

impl QueueBatch {
    /// Returns the count to store when the batch has ended. Only consecutive processes that die in a message's handler
    /// count against it, so a restart loop does not convict a message that merely fails.
    #[must_use]
    pub fn crashes_after(&self, outcome: Outcome, report: BatchReport) -> u32 {
        match outcome {
            // Another delivery of the parked message must not crash the process again.
            _ if self.park == Some(ParkReason::Crashed) => self.crashes.unwrap_or(0),
            Outcome::Done | Outcome::Skipped => 0,
            Outcome::Failed | Outcome::Rejected if report.in_handler => 0,
            _ => self.crashes.unwrap_or(0),
        }
    }

    /// Returns the count to store when an isolated batch lets other batches resume.
    #[must_use]
    pub fn crashes_beside_others(&self) -> Option<u32> {
        self.crashes.filter(|_| self.isolated).map(|crashes| crashes.saturating_add(2))
    }
}

/// Why a batch parks a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParkReason {
    /// Its last failure was permanent.
    Failed,
    /// It crashed the process too often.
    Crashed,
}

/// Why the worker must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueStop {
    TransactionEnded,
    GivenUp,
    Misconfigured,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_beside_other_batches_does_not_convict_until_the_tenth() {
        assert_eq!([2, 3, 4, 5].map(convicting_crashes), [None, Some(3), None, Some(4)]);
        assert_eq!([16, 18].map(convicting_crashes), [None, Some(10)]);
    }
}
