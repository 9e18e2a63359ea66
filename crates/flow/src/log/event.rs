use crate::{
    BatchId, BatchReport, Epoch, NextOffset, Offset, OnFailure, Order, OrderKey, Outcome, Restarts,
    TopicPartition,
};

/// An input from the driver to the scheduler.
#[derive(Clone, Debug)]
pub enum Event<R> {
    /// A partition was assigned, and its progress row has been read.
    Assigned {
        /// The partition.
        tp: TopicPartition,
        /// The new epoch, higher than all earlier ones of this partition.
        epoch: Epoch,
        /// Where reading starts; `None` for the start of a log whose first offset is not known.
        start: Option<NextOffset>,
        /// Its handler's progress and options.
        lane: LaneStart,
    },
    /// A record was fetched. Within an epoch, records arrive in offset order, possibly with gaps.
    Record {
        /// The partition.
        tp: TopicPartition,
        /// The epoch it was read in.
        epoch: Epoch,
        /// The record's offset.
        offset: Offset,
        /// The hash of its Kafka key, if it has one.
        key: Option<OrderKey>,
        /// How much memory it holds.
        bytes: usize,
        /// The driver's handle to the record, returned in [`crate::LogBatch::records`].
        handle: R,
    },
    /// A batch ended. The driver reports this exactly once per batch, even a cancelled one.
    Finished {
        /// The batch.
        batch: BatchId,
        /// How it ended.
        outcome: Outcome,
        /// The batch's timings, counts and failure details.
        report: BatchReport,
    },
    /// The response to [`crate::Action::SaveProgress`].
    ProgressSaved {
        /// One result per requested save.
        saved: Vec<Saved>,
    },
    /// The response to [`crate::Action::Commit`]. The driver sends exactly one per request, at the latest when its own
    /// timeout expires.
    Committed {
        /// The requested offsets.
        offsets: Vec<(TopicPartition, Epoch, NextOffset)>,
        /// Whether Kafka accepted the commit. `false` if the outcome is unknown.
        ok: bool,
    },
    /// The consumer's position after an empty poll. The driver must send it after all previously fetched records, and
    /// only if the client knows the position.
    Position {
        /// The partition.
        tp: TopicPartition,
        /// The epoch the poll belongs to.
        epoch: Epoch,
        /// The consumer's position.
        position: NextOffset,
    },
    /// A topic's handler was paused or resumed. Its running batches finish, and other topics continue.
    Paused {
        /// The topic's index.
        topic: u16,
        /// Whether it is paused now.
        is_paused: bool,
    },
    /// A topic's handler was slowed on another source or in an earlier process, or is no longer slowed.
    Slowed {
        /// The topic's index.
        topic: u16,
        /// Whether it is slowed.
        is_slowed: bool,
    },
    /// The deadline from [`crate::LogScheduler::next_wakeup`] was reached.
    Tick,
    /// Partitions are being revoked and should drain. [`crate::Action::Released`] follows for each.
    Revoke {
        /// The partitions.
        tps: Vec<TopicPartition>,
    },
    /// The drain timed out. The scheduler cancels handlers and commits the durable offsets.
    DrainDeadline {
        /// The partitions.
        tps: Vec<TopicPartition>,
    },
    /// Partitions were lost, so their offsets must no longer be committed.
    Lost {
        /// The partitions.
        tps: Vec<TopicPartition>,
    },
    /// Shut down: drain every partition, accept no new ones, then emit [`crate::Action::Finished`].
    Drain,
}

/// A handler's progress and options at the time its partition is assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent options")]
pub struct LaneStart {
    /// The progress row's `next`. It may exceed the start offset if Kafka's offset was lower.
    pub acknowledged: NextOffset,
    /// Which records of a partition run sequentially.
    pub order: Order,
    /// The maximum number of attempts per record.
    pub attempts: u32,
    /// What to do with a record that fails permanently.
    pub on_failure: OnFailure,
    /// Pauses the handler once it parks this many records out of at most twice as many.
    pub park_limit: Option<u32>,
    /// Whether the handler has a [`crate::CircuitBreaker`].
    pub circuit_breaker: bool,
    /// Whether a `failed` dead letter is retried.
    pub retries_parked: bool,
    /// How many records one batch may take. At least 1.
    pub batch_size: usize,
    /// Whether a batch may also take records of other partitions.
    pub shares: bool,
    /// Whether to park a record whose handler call repeatedly hits database failures.
    pub parks_stuck: bool,
    /// The crash-loop state, including this start.
    pub restarts: Restarts,
}

/// The response to one [`crate::Save`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Saved {
    /// The partition.
    pub tp: TopicPartition,
    /// The epoch of the request.
    pub epoch: Epoch,
    /// The requested watermark.
    pub watermark: NextOffset,
    /// The result.
    pub result: SavedResult,
}

/// The result of saving one progress row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SavedResult {
    /// The row is at or above the watermark.
    Ok,
    /// The write failed or its outcome is unknown. The scheduler retries it.
    Failed,
    /// See [`Outcome::WentBack`].
    WentBack,
    /// See [`Outcome::Superseded`].
    Superseded,
}
