use std::fmt;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

/// Counts of simulated events, summed over seeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    pub seeds: u64,
    pub violations: u64,
    pub steps: u64,
    pub kills: u64,
    pub freezes: u64,
    pub evictions: u64,
    pub revocations: u64,
    pub drains_cut: u64,
    pub database_crashes: u64,
    pub restores: u64,
    pub resets: u64,
    pub reassignments: u64,
    pub refused_starts: u64,
    pub environment_errors: u64,
    pub unknown_commits: u64,
    /// Kafka batches that the guard rolled back, because another process had passed their records.
    pub overtaken: u64,
    pub errors_hidden: u64,
    pub transactions_ended: u64,
    pub topics_recreated: u64,
    pub keys_forgotten: u64,
    pub offset_commits: u64,
    pub offset_commits_failed: u64,
    pub offsets_moved_back: u64,
    pub offsets_expired: u64,
    pub deliveries: u64,
    pub applied: u64,
    pub skipped: u64,
    pub parked: u64,
    /// Parked records whose key had been applied with another payload.
    pub collisions: u64,
    /// Records parked behind another with the same Kafka key.
    pub blocked: u64,
    pub released: u64,
    /// Batches with more than one record.
    pub batches: u64,
    /// Batches with more than one partition.
    pub shared: u64,
    /// Batches with more than one record that failed.
    pub batches_failed: u64,
    /// Batches that gave up waiting for a lock, with several records or in serial mode.
    pub conflicts: u64,
    /// Batches that ran in serial mode.
    pub turns: u64,
    /// Records that an overdue batch left for the next.
    pub postponed: u64,
    /// Steps of the queue simulation. The events above are those of the Kafka simulation.
    pub queue_steps: u64,
    /// The waiting deliveries that its workers dropped, because their holds had expired.
    pub holds_lost: u64,
    /// Steps of the simulation of retries beside live traffic.
    pub recovery_steps: u64,
    /// The dead letters that it applied.
    pub recovered: u64,
    /// The messages that waited behind a dead letter with their key.
    pub held_back: u64,
    /// Seeds in which overlapping calls lost an update.
    pub overlapped: u64,
    /// Seeds in which a message was applied ahead of an earlier one with its key.
    pub stale: u64,
    /// Steps of the simulation of jobs.
    pub job_steps: u64,
}

impl AddAssign for Report {
    fn add_assign(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.violations += other.violations;
        self.steps += other.steps;
        self.kills += other.kills;
        self.freezes += other.freezes;
        self.evictions += other.evictions;
        self.revocations += other.revocations;
        self.drains_cut += other.drains_cut;
        self.database_crashes += other.database_crashes;
        self.restores += other.restores;
        self.resets += other.resets;
        self.reassignments += other.reassignments;
        self.refused_starts += other.refused_starts;
        self.environment_errors += other.environment_errors;
        self.unknown_commits += other.unknown_commits;
        self.overtaken += other.overtaken;
        self.errors_hidden += other.errors_hidden;
        self.transactions_ended += other.transactions_ended;
        self.topics_recreated += other.topics_recreated;
        self.keys_forgotten += other.keys_forgotten;
        self.offset_commits += other.offset_commits;
        self.offset_commits_failed += other.offset_commits_failed;
        self.offsets_moved_back += other.offsets_moved_back;
        self.offsets_expired += other.offsets_expired;
        self.deliveries += other.deliveries;
        self.applied += other.applied;
        self.skipped += other.skipped;
        self.parked += other.parked;
        self.collisions += other.collisions;
        self.blocked += other.blocked;
        self.released += other.released;
        self.batches += other.batches;
        self.shared += other.shared;
        self.batches_failed += other.batches_failed;
        self.conflicts += other.conflicts;
        self.turns += other.turns;
        self.postponed += other.postponed;
        self.queue_steps += other.queue_steps;
        self.holds_lost += other.holds_lost;
        self.recovery_steps += other.recovery_steps;
        self.recovered += other.recovered;
        self.held_back += other.held_back;
        self.overlapped += other.overlapped;
        self.stale += other.stale;
        self.job_steps += other.job_steps;
    }
}

/// An invariant violation, reproducible from its seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub seed: u64,
    pub step: u64,
    pub invariant: Invariant,
    pub details: String,
}

/// The invariants that the simulation checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Invariant {
    NoneLost,
    NoneTwice,
    /// Neither Kafka's offset nor the progress row ever passes an unprocessed record.
    OffsetsBehind,
    /// A processed record is either parked or applied, never both.
    ParkedOrApplied,
    /// A failed handler's writes are never committed.
    FailureLeavesNothing,
    /// Database failures never cause a good record to be parked.
    OnlyBadParked,
    Order,
    #[serde(rename = "one_job_per_track")]
    OneBatchPerSubLane,
    /// Newer messages do not keep passing a ready one, lanes alternate, and a worker with a ready message does not stay idle.
    BoundedWait,
    /// Everything drains once the faults are over.
    Liveness,
    /// A queue message is acknowledged only after it is applied or parked.
    AckAfterCommit,
    /// A worker that knows of a database outage neither receives nor reconnects.
    NoReceiveInOutage,
    /// No delivery expires while its worker and the broker are healthy.
    HoldsKept,
    /// A worker stays within its limits for messages, bytes, batches, dead letters and calls in an outage.
    Bounded,
    /// The queue driver can execute every action.
    DriverContract,
    /// An ordering unit has one call at a time, whether its messages are live or waiting.
    NoneOverlapped,
    /// No message is applied ahead of an earlier one with its key.
    NoneStale,
    /// A process stops making external calls once more than the park limit were not recorded.
    UnrecordedBounded,
    /// After the stop signal, no batch of jobs starts, and a waiting one makes no external call.
    NoCallAfterStop,
    /// A tenant stays within its limits, and reaches them.
    WithinLimits,
    /// No state machine panics or fails one of its debug assertions.
    Assertion,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, step, invariant, details } = self;
        write!(f, "seed {seed}, step {step}: {invariant:?}: {details}")
    }
}
