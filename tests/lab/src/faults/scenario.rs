use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use futures_util::future::LocalBoxFuture;
use serde::{Deserialize, Serialize};

use super::trial::Trial;

/// A fault scenario.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// The scenario's id, such as F1.
    pub id: &'static str,
    /// A short description.
    pub what: &'static str,
    /// The minimum fault counts. The scenario fails if the oracle observes fewer.
    pub quotas: &'static [Quota],
    /// Other observations that the scenario needs to be conclusive.
    pub expects: Expects,
    /// Runs the scenario.
    pub run: fn(Arc<Trial>) -> LocalBoxFuture<'static, Result<()>>,
}

/// How often one kind of fault has to happen.
#[derive(Clone, Copy, Debug)]
pub struct Quota {
    pub fault: Fault,
    pub ci: u64,
    pub full: u64,
}

/// The observations that a scenario requires in addition to its faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expects {
    /// Records that were redelivered after they were processed.
    pub duplicates: bool,
    /// Partitions that moved to another member before their owner noticed.
    pub takeovers: bool,
    /// No record that was processed is redelivered.
    pub no_redelivery: bool,
}

/// The number of faults to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Size {
    /// A tenth of `ci`: a smoke test.
    #[value(hide = true)]
    Smoke,
    /// The standard number of faults.
    Ci,
    /// About ten times as many faults.
    Full,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// SIGKILL at any moment.
    Kills,
    /// SIGKILL at a failpoint.
    CrashPointKills,
    /// Failpoints that had enough kills.
    CrashPoints,
    /// Members that were frozen until the group evicted them, and then resumed.
    Zombies,
    /// Members that were evicted because they did not poll.
    Evictions,
    /// SIGTERM under load.
    CleanStops,
    /// Members that joined or left.
    MembershipChanges,
    /// Immediate stops of PostgreSQL.
    DatabaseCrashes,
    /// SIGKILL of a PostgreSQL backend, which terminates all others.
    BackendKills,
    /// `pg_terminate_backend` in the middle of a transaction.
    BackendTerminations,
    /// COMMITs that succeeded but whose response was lost.
    CommitsDoneUnheard,
    /// COMMITs that were sent but never executed.
    CommitsUndone,
    /// Links to PostgreSQL that were open and silent.
    SilentLinks,
    /// Transactions aborted by a deadlock.
    Deadlocks,
    /// Transactions aborted by a serialization failure.
    SerializationFailures,
    /// Statements that exceeded the lock timeout.
    LockTimeouts,
    /// Handlers that swallowed a database error.
    HiddenErrors,
    /// Handlers that committed by themselves.
    OwnCommits,
    /// Handlers that rolled back by themselves.
    OwnRollbacks,
    /// Handlers that panicked.
    Panics,
    /// Handlers that left a nested transaction open.
    ForgottenTransactions,
    /// Handlers that dropped a statement in flight.
    DroppedStatements,
    /// SIGKILL of the broker.
    BrokerRestarts,
    /// SIGSTOP of the broker for longer than a session.
    BrokerFreezes,
    /// Committed offsets that were moved back while a worker read the partition.
    OffsetsMovedBack,
    /// Committed offsets that were moved back while no worker ran.
    OffsetsMovedBackAtRest,
    /// Committed offsets that were moved ahead of the database while no worker ran.
    OffsetsMovedAhead,
    /// Groups whose offsets were deleted.
    GroupsForgotten,
    /// Logs that lost records which were processed.
    LogsCutBehind,
    /// Logs that lost records which nobody had read, while no worker ran.
    LogsCutAhead,
    /// Logs that lost records which nobody had read, while a worker read them.
    LogsCutUnderReader,
    /// Restores of PostgreSQL to an older state while workers ran.
    DatabaseRestores,
    /// Offset commits that the coordinator rejected.
    CommitErrors,
    /// Kinds of commit error that were observed often enough.
    CommitErrorKinds,
    /// Failed requests to join the group, send a heartbeat or find the coordinator.
    GroupErrors,
    /// Failed requests for committed offsets.
    OffsetReadErrors,
    /// Failed fetch requests.
    FetchErrors,
    /// Groups whose coordinator became another broker.
    CoordinatorMoves,
    /// Missing dead-letter topics.
    MissingLetterTopics,
    /// Dead-letter topics whose size limit rejects the records.
    SmallLetterTopics,
    /// Records without a key or a payload that can be read.
    UnreadableRecords,
    /// Records on which the handler always fails.
    HopelessRecords,
    /// Retention windows that elapsed, and whose keys were pruned.
    WindowsPassed,
    /// Dead letters that were replayed and closed.
    Replays,
    /// External calls that were repeated because an earlier outcome was unknown.
    CallsRepeated,
    /// Events that went through two services.
    EventsPassedOn,
    /// Published events that were duplicated because the sender was killed before it recorded the send.
    EventsSentAgain,
    /// Handlers that ran for longer than `max.poll.interval.ms`.
    LongHandlers,
    /// Graceful restarts of one broker of a replicated cluster.
    RollingRestarts,
    /// SIGKILL of a partition leader in a replicated cluster.
    LeaderKills,
    /// Partitions that lost processed records in an unclean leader election.
    LogTruncations,
    /// Promotions of a PostgreSQL replica that lacked committed transactions.
    ReplicaPromotions,
}

impl Quota {
    pub const fn new(fault: Fault, ci: u64, full: u64) -> Self {
        Self { fault, ci, full }
    }

    pub fn at(&self, size: Size) -> u64 {
        match size {
            Size::Smoke => self.ci.div_ceil(10).max(2),
            Size::Ci => self.ci,
            Size::Full => self.full,
        }
    }
}

impl Size {
    pub fn name(self) -> &'static str {
        match self {
            Self::Smoke => "smoke",
            Self::Ci => "ci",
            Self::Full => "full",
        }
    }

    /// Returns a scenario's timeout, which is several times the longest one's duration.
    pub fn limit(self) -> Duration {
        match self {
            Self::Smoke => Duration::from_mins(5),
            Self::Ci => Duration::from_mins(10),
            Self::Full => Duration::from_hours(1),
        }
    }
}
