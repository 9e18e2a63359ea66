//! The state machines that schedule records, offset commits and retries.
//!
//! [`LogScheduler`] consumes an [`Event`] and emits [`Action`]s for the driver to execute. It reads no clock, does no
//! I/O and draws no random numbers, so the simulation runs the production code unchanged.
//!
//! | Folder | Decides |
//! |---|---|
//! | `log` | What runs and what is committed on Kafka: [`LogScheduler`] |
//! | `queue` | The same for sources that acknowledge single messages: [`queue::QueueScheduler`] |
//! | `waiting` | How messages that wait in the database run beside live ones |
//! | `transaction` | The steps of one batch's transaction: [`TransactionMachine`] |
//! | `handler` | Retries, batch sizes and failure limits, for both schedulers |
//! | `health` | Whether a consumer's calls succeed and its due work finishes |
//! | `relay` | Which outbox events are sent next: [`relay::RelayScheduler`] |

mod batch;
mod declaration;
mod deploy;
mod handler;
pub mod health;
mod hold;
mod ids;
mod log;
mod offsets;
mod order;
pub mod poll;
pub mod queue;
pub mod relay;
#[cfg(test)]
mod tests;
mod time;
mod transaction;
pub mod waiting;

pub use self::batch::{BatchReport, Outcome, STORE_BATCH, TransactionTask};
pub use self::declaration::{DeclarationStep, DeclarationWatch, StoredDeclaration};
pub use self::deploy::{Build, BuildCrash, CrashTrial, MAX_RELEASE_AGE};
pub use self::handler::call_groups::{CallGroupSizer, CallStep, GroupCandidate, RecordedStatements};
pub use self::handler::chains::MAX_CHAIN;
pub use self::handler::circuit::CircuitBreaker;
pub use self::handler::contention::{BatchMode, Coordination};
pub use self::handler::crash::{CrashMarker, Crashed, MAX_CRASHES, MAX_ISOLATION, Restarts};
pub use self::handler::failure_policy::{FailurePolicy, OnFailure};
pub use self::handler::ingest::IngestThrottle;
pub use self::handler::isolation::IsolationBudget;
pub use self::handler::rate_limit::{RateDecision, RateLimit, TenantPermits};
pub use self::handler::retry::{RetryPolicy, ends_attempts, outage_delay, serialization_delay};
pub use self::handler::retry_schedule::RetrySchedule;
pub use self::handler::shutdown::ShutdownPhase;
pub use self::handler::slowdown::GAP as SLOWDOWN_GAP;
pub use self::handler::unrecorded::{CallEnd, UnrecordedCalls};
pub use self::handler::writer_gap::WriterGap;
pub use self::hold::{HoldRule, Prospect, SourceOrder};
use self::ids::SubLaneId;
pub use self::ids::{BatchId, Epoch, NextOffset, Offset, OrderKey, TopicPartition};
pub use self::log::action::{Action, BatchPart, BatchRecord, LogBatch, ReassignReason, Save, StopReason};
pub use self::log::assignment::{AssignmentComparison, AssignmentStatus};
pub use self::log::config::Config;
pub use self::log::event::{Event, LaneStart, Saved, SavedResult};
pub use self::log::processed::ProcessedOffsets;
pub use self::log::pruning::{KafkaAnswer, PruneDecision};
pub use self::log::range::OutOfRange;
pub use self::log::scheduler::LogScheduler;
pub use self::log::snapshot::{LaneSnapshot, PartitionSnapshot, Snapshot, SubLaneSnapshot};
pub use self::log::stall::{Idle, IdleCause, StallDetector};
pub use self::log::truncation_gate::{Arriving, Check, Cleared, TruncationGate};
pub use self::log::{admission, reread, start, switch, truncation};
pub use self::offsets::{Offsets, OutOfOrderOffsets};
pub use self::order::Order;
pub use self::time::Millis;
pub use self::transaction::abort_reason::AbortReason;
pub use self::transaction::calls::{CallDecision, CallHistory, OnUnknown};
pub use self::transaction::decision::{Cause, ClaimStatus, ClaimedRow, Disposition, FinalAnswer, Place};
use self::transaction::decision::{Claim, ClaimDecision};
pub use self::transaction::entry::{BatchEntry, Intent};
pub use self::transaction::fingerprint::Fingerprint;
pub use self::transaction::forecast::DuplicateForecast;
pub use self::transaction::lock_watch::{Interruption, LockLimits, LockProbe, LockWatch};
pub use self::transaction::machine::TransactionMachine;
pub use self::transaction::step::{Step, StepResult};
pub use self::transaction::version_form::{PLAUSIBLE_TIMES, VersionForm, WrittenVersion};
pub use self::transaction::versions::{OnEqual, OnGap, Version, Versions};
