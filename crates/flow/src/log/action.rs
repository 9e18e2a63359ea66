use crate::{
    BatchId, BatchMode, Coordination, CrashMarker, Epoch, MAX_CRASHES, NextOffset, Offset, Offsets,
    OutOfOrderOffsets, TopicPartition, TransactionTask,
};

/// An instruction from the scheduler to the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<R> {
    /// Run a batch, and report its result with [`crate::Event::Finished`].
    Start(LogBatch<R>),
    /// Cancel a batch's handler. The task that owns the connection continues until the transaction ends.
    Cancel {
        /// The batch.
        batch: BatchId,
    },
    /// Persist progress that no batch's transaction writes. The scheduler waits for [`crate::Event::ProgressSaved`]
    /// before it requests another save.
    SaveProgress(Vec<Save>),
    /// Commit offsets to Kafka. The scheduler waits for [`crate::Event::Committed`] before it requests another commit.
    Commit(Vec<(TopicPartition, Epoch, NextOffset)>),
    /// Stop fetching until [`Action::Resume`] or the end of the epoch. Every epoch starts unpaused.
    Pause {
        /// The partition.
        tp: TopicPartition,
        /// The driver ignores the action if this epoch is no longer current.
        epoch: Epoch,
    },
    /// Resume fetching.
    Resume {
        /// The partition.
        tp: TopicPartition,
        /// The driver ignores the action if this epoch is no longer current.
        epoch: Epoch,
    },
    /// Reread Kafka's offset and the progress row, and restart the partition in a new epoch.
    Reassign {
        /// The partition.
        tp: TopicPartition,
        /// The closed epoch. The driver ignores the action if the partition already has another.
        epoch: Epoch,
        /// Why the epoch was closed.
        reason: ReassignReason,
    },
    /// Make a handler's scheduled retries due now, because an outage has ended.
    RetryParked {
        /// One of the handler's partitions.
        tp: TopicPartition,
    },
    /// Report that a handler is slowed, or that a success has ended that. See [`crate::Event::Slowed`].
    Slowed {
        /// The topic's index.
        topic: u16,
        /// Whether it is slowed.
        is_slowed: bool,
    },
    /// Report that a handler's batch mode changed.
    BatchMode {
        /// The topic's index.
        topic: u16,
        /// The new mode.
        mode: BatchMode,
    },
    /// These partitions are drained and may be returned to the group.
    Released {
        /// The partitions.
        tps: Vec<TopicPartition>,
    },
    /// Report a fatal condition. The scheduler starts draining, and [`Action::Finished`] follows.
    Stop {
        /// The condition.
        reason: StopReason,
    },
    /// All partitions are released and no batch runs.
    Finished,
}

/// One attempt to process records of one handler and topic in a single transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogBatch<R> {
    /// The batch's id.
    pub id: BatchId,
    /// One part per partition, never empty. The batch runs their records in this order.
    pub parts: Vec<BatchPart<R>>,
    /// The attempt number, starting at 1. For [`TransactionTask::Park`], the number of attempts already made.
    pub attempt: u32,
    /// What to do with the records.
    pub task: TransactionTask,
    /// Set if the batch's only record is suspected of crashing the process.
    pub crash_marker: Option<CrashMarker>,
    /// How it coordinates with the handler's other batches.
    pub coordination: Coordination,
    /// The record that will start as soon as this batch's only record succeeds, unless something else happens first. The
    /// commit may claim it, to save a round trip.
    pub next: Option<R>,
}

/// The first records of one sub-lane, and the progress that their batch writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchPart<R> {
    /// The partition.
    pub tp: TopicPartition,
    /// The sub-lane's index.
    pub sub_lane: u16,
    /// The other sub-lanes that it serves.
    pub joined: Vec<u16>,
    /// The epoch it belongs to.
    pub epoch: Epoch,
    /// One or more records, in offset order. A record that has failed runs alone.
    pub records: Vec<BatchRecord<R>>,
    /// The offset to which the batch's transaction advances the progress row's `next`.
    pub watermark: NextOffset,
    /// The progress row's last acknowledged `next`. A lower stored value means that the database lost commits.
    pub acknowledged: NextOffset,
    /// The offsets processed out of order.
    pub ahead: OutOfOrderOffsets,
}

impl<R> LogBatch<R> {
    /// Returns the records in the order in which they run, each with the index of its part.
    pub fn records(&self) -> impl Iterator<Item = (usize, &BatchRecord<R>)> {
        let parts = self.parts.iter().enumerate();
        parts.flat_map(|(index, part)| part.records.iter().map(move |record| (index, record)))
    }

    /// Returns how often the batch's record crashed a process, if the batch parks it for that reason.
    #[must_use]
    pub fn crashes(&self) -> Option<u32> {
        let crashed = self.crash_marker?.after.crashed?;
        let is_first = self.records().next().is_some_and(|(_, record)| record.offset == crashed.offset);
        (self.task == TransactionTask::Park && is_first && crashed.times >= MAX_CRASHES)
            .then_some(crashed.times)
    }
}

/// A record of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchRecord<R> {
    /// Its offset.
    pub offset: Offset,
    /// The driver's handle to the record.
    pub handle: R,
}

/// A request to advance a progress row, or only to verify it if `watermark` equals `acknowledged`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Save {
    /// The partition.
    pub tp: TopicPartition,
    /// The epoch it belongs to.
    pub epoch: Epoch,
    /// The offset to which the row's `next` advances.
    pub watermark: NextOffset,
    /// The progress row's last acknowledged `next`. A lower stored value means that the database lost commits.
    pub acknowledged: NextOffset,
    /// See [`OutOfOrderOffsets::relied`].
    pub relied: Offsets,
}

/// Why a partition must restart in a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReassignReason {
    /// The database was restored or failed over to an older state.
    WentBack,
    /// The progress was reset, or belongs to another topic.
    Superseded,
    /// A handler resumed after it had dropped its records.
    Resumed,
}

/// Why the scheduler must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StopReason {
    /// The handler committed or rolled back its own transaction.
    TransactionEnded {
        /// The partition.
        tp: TopicPartition,
        /// The record.
        offset: Offset,
    },
    /// A record failed permanently, and its handler has `on_failure = stop`.
    GivenUp {
        /// The partition.
        tp: TopicPartition,
        /// The record.
        offset: Offset,
    },
    /// A configuration error prevents the handler from running.
    Misconfigured {
        /// The partition.
        tp: TopicPartition,
        /// The record that hit the error, or the batch's first if that is unknown.
        offset: Offset,
    },
}
