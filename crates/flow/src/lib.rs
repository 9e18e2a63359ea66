//! The state machines that schedule records, offset commits and retries.
//!
//! [`LogScheduler`] consumes an [`Event`] and emits [`Action`]s for the driver to execute. It reads no clock, does no
//! I/O and draws no random numbers, so the simulation runs the production code unchanged.
//!
//! One scheduler serves one Kafka client. Each partition has one lane ([`LaneId`]) per handler. Depending on its
//! [`Order`], a lane has one sub-lane or several concurrent ones. A sub-lane runs one job at a time, in offset order,
//! and each job takes an adaptively sized batch from the front of the backlog. A record is complete once all its
//! handlers have processed it.
//!
//! Each lane has one progress row, which never advances past an unfinished record of any sub-lane. Partition state is
//! keyed by [`Epoch`], so results from an earlier assignment cannot move the offsets of a later one.
//!
//! [`queue::QueueScheduler`] does the same for sources that acknowledge single messages.
//!
//! Within a job, [`TransactionMachine`] chooses the steps of the transaction.

mod abort_reason;
mod action;
mod admission;
mod calls;
mod circuit;
mod commit;
mod contention;
mod crash;
mod decision;
mod dispatch;
mod drain;
mod entry;
mod event;
mod forecast;
mod lane;
mod machine;
mod offsets;
mod order;
mod outage;
mod park_limit;
mod partition;
mod processed;
pub mod queue;
mod range;
mod ready_queue;
mod retry;
mod save;
mod scheduler;
mod sizer;
mod snapshot;
mod stall;
pub mod start;
mod step;
mod sub_lane;
#[cfg(test)]
mod tests;
pub mod truncation;
mod versions;
mod watermark;

use std::fmt;
use std::ops::Add;
use std::time::Duration;

pub use self::abort_reason::AbortReason;
pub use self::action::{Action, Job, JobRecord, OutOfOrderOffsets, ReassignReason, Save, StopReason, Task};
pub use self::calls::{CallDecision, CallHistory, OnUnknown};
pub use self::circuit::{CircuitBreaker, MAX_PARKED};
pub use self::contention::{BatchMode, Coordination};
pub use self::crash::{CrashMarker, Crashed, MAX_CRASHES, Restarts};
pub use self::decision::{Cause, ClaimStatus, ClaimedRow, Disposition, Place};
use self::decision::{Claim, ClaimDecision};
pub use self::entry::{BatchEntry, Fingerprint, Intent};
pub use self::event::{Event, JobReport, LaneStart, Outcome, Saved, SavedResult};
pub use self::forecast::DuplicateForecast;
pub use self::machine::TransactionMachine;
pub use self::offsets::Offsets;
pub use self::order::Order;
pub use self::park_limit::{OnFailure, ParkLimiter};
pub use self::processed::ProcessedOffsets;
pub use self::range::OutOfRange;
pub use self::retry::{RetryPolicy, outage_delay, serialization_delay};
pub use self::scheduler::{Config, LogScheduler};
pub use self::snapshot::{LaneSnapshot, PartitionSnapshot, Snapshot, SubLaneSnapshot};
pub use self::stall::{Idle, IdleCause, StallDetector};
pub use self::step::{Step, StepResult};
pub use self::versions::{OnEqual, OnGap, Version, Versions};

/// A record's position in its partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Offset(pub i64);

impl Offset {
    /// Returns the offset after this record.
    #[must_use]
    pub fn next(self) -> NextOffset {
        NextOffset(self.0.saturating_add(1))
    }
}

/// The offset to read next, as Kafka commits it: everything below has been processed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NextOffset(pub i64);

/// Identifies one assignment of a partition. The driver increments it and never reuses a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

/// Identifies a job. Each retry has a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub u64);

/// A hash of a Kafka message key. Different keys may collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OrderKey(pub u64);

/// A duration in milliseconds, or an instant on a monotonic clock whose origin the driver chooses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Millis(pub u64);

impl From<Duration> for Millis {
    fn from(duration: Duration) -> Self {
        Self(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}

impl From<Millis> for Duration {
    fn from(Millis(millis): Millis) -> Self {
        Self::from_millis(millis)
    }
}

impl Add for Millis {
    type Output = Self;

    fn add(self, span: Self) -> Self {
        Self(self.0.saturating_add(span.0))
    }
}

/// A partition of one of the client's topics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The topic's index in the client's list.
    pub topic: u16,
    /// The Kafka partition number.
    pub partition: i32,
}

/// Identifies a lane: one handler on one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LaneId {
    /// The partition.
    pub tp: TopicPartition,
    /// The handler's index within the topic.
    pub handler: u16,
}

impl LaneId {
    /// Identifies its handler across the partitions of a topic.
    fn handler_id(self) -> (u16, u16) {
        (self.tp.topic, self.handler)
    }
}

/// Identifies a serial queue within a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SubLaneId {
    lane: LaneId,
    number: u16,
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NextOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
