//! The state machines that schedule records, offset commits and retries.
//!
//! [`LogScheduler`] consumes an [`Event`] and emits [`Action`]s for the driver to execute. It reads no clock, does no
//! I/O and draws no random numbers, so the simulation runs the production code unchanged.
//!
//! One scheduler serves one Kafka client. Each partition has one lane ([`LaneId`]) per handler. Depending on its
//! [`Order`], a lane has one sub-lane or several concurrent ones. A sub-lane runs one job at a time, in offset order,
//! and each job takes an adaptively sized batch from the front of the backlog. One job
//! can serve sub-lanes of several partitions. A record is complete once all its handlers have processed it.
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
mod assignment;
mod calls;
mod circuit;
mod commit;
mod config;
mod contention;
mod crash;
mod decision;
mod dispatch;
mod drain;
mod entry;
mod event;
mod fingerprint;
mod finish;
mod forecast;
mod ids;
mod ingest;
mod lane;
mod lock_watch;
mod machine;
mod offsets;
mod order;
mod outage;
mod park_limit;
mod partition;
mod pause;
mod pending;
mod processed;
pub mod queue;
mod range;
mod ready_queue;
pub mod relay;
mod retry;
mod retry_schedule;
mod running;
mod save;
mod scheduler;
mod sharing;
mod sizer;
mod snapshot;
mod stall;
pub mod start;
mod step;
mod sub_lane;
#[cfg(test)]
mod tests;
mod time;
pub mod truncation;
mod truncation_gate;
mod versions;
mod watermark;

pub use self::abort_reason::AbortReason;
pub use self::action::{
    Action, Job, JobPart, JobRecord, OutOfOrderOffsets, ReassignReason, Save, StopReason, Task,
};
pub use self::assignment::{AssignmentComparison, AssignmentStatus};
pub use self::calls::{CallDecision, CallHistory, OnUnknown};
pub use self::circuit::CircuitBreaker;
pub use self::config::Config;
pub use self::contention::{BatchMode, Coordination};
pub use self::crash::{CrashMarker, Crashed, MAX_CRASHES, MAX_ISOLATION, Restarts};
pub use self::decision::{Cause, ClaimStatus, ClaimedRow, Disposition, Place};
use self::decision::{Claim, ClaimDecision};
pub use self::entry::{BatchEntry, Intent};
pub use self::event::{Event, JobReport, LaneStart, Outcome, Saved, SavedResult};
pub use self::fingerprint::Fingerprint;
pub use self::forecast::DuplicateForecast;
use self::ids::SubLaneId;
pub use self::ids::{Epoch, JobId, LaneId, NextOffset, Offset, OrderKey, TopicPartition};
pub use self::ingest::IngestThrottle;
pub use self::lock_watch::{Interruption, LockLimits, LockProbe, LockWatch};
pub use self::machine::TransactionMachine;
pub use self::offsets::Offsets;
pub use self::order::Order;
pub use self::park_limit::{OnFailure, ParkLimiter};
pub use self::processed::ProcessedOffsets;
pub use self::range::OutOfRange;
pub use self::retry::{RetryPolicy, outage_delay, serialization_delay};
pub use self::retry_schedule::RetrySchedule;
pub use self::scheduler::LogScheduler;
pub use self::snapshot::{LaneSnapshot, PartitionSnapshot, Snapshot, SubLaneSnapshot};
pub use self::stall::{Idle, IdleCause, StallDetector};
pub use self::step::{Step, StepResult};
pub use self::time::Millis;
pub use self::truncation_gate::{Arriving, Check, Cleared, TruncationGate};
pub use self::versions::{OnEqual, OnGap, Version, Versions};
