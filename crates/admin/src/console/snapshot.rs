//! Loads the data of the overview.

use std::ops::Add;

use super::chart::TimeRange;
use super::context::ConsoleContext;
use super::lag::ConsumerLag;
use crate::checks::{self, Finding, Severity};
use crate::consumer_state::ConsumerState;
use crate::stats::StatsReport;
use crate::status::{ConsumerStatus, SystemStatus};
use handstamp_inbox::api::Store;
use handstamp_inbox::db::Consumer;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::outbox::admin::Backlog;
use handstamp_inbox::status::heartbeats::{self, HaltedPartition, Heartbeat, MessageCounts, WorkerStatus};

/// Everything that the overview shows about one consumer.
pub(super) struct ConsumerSnapshot {
    pub(super) consumer: Consumer,
    pub(super) state: ConsumerState,
    pub(super) reason: String,
    /// Why it is paused, if it is.
    pub(super) paused: Option<String>,
    pub(super) stats: StatsReport,
    /// Newest first.
    pub(super) heartbeats: Vec<Heartbeat>,
    pub(super) halted: Vec<HaltedPartition>,
    /// One entry per interval of the time range, or none if the consumer was idle.
    pub(super) activity: Vec<MessageCounts>,
    pub(super) lag: ConsumerLag,
    pub(super) outbox: Vec<Backlog>,
}

impl ConsumerSnapshot {
    pub(super) fn live_workers(&self) -> impl Iterator<Item = &WorkerStatus> {
        self.heartbeats.iter().filter(|heartbeat| heartbeat.is_live()).map(|heartbeat| &heartbeat.status)
    }

    pub(super) fn unpublished(&self) -> u64 {
        self.outbox.iter().map(|backlog| backlog.counts.pending).sum()
    }

    pub(super) fn dead_letters(&self) -> u64 {
        self.stats.counts.letters.values().sum()
    }

    /// Returns the counts of the whole time range, or `None` if no process has reported.
    pub(super) fn totals(&self) -> Option<MessageCounts> {
        let total = self.activity.iter().copied().reduce(Add::add);
        total.or_else(|| (!self.heartbeats.is_empty()).then(MessageCounts::default))
    }
}

/// Loads all consumers, the unhealthy ones first. Also returns `doctor`'s incidents and the findings about lag.
pub(super) async fn load<DB: Store>(
    context: &ConsoleContext<DB>,
    range: TimeRange,
    now: i64,
) -> Result<(Vec<ConsumerSnapshot>, Vec<Finding>), Failure> {
    let mut activity = heartbeats::activity(&context.pool, range.step, range.intervals).await?;
    let system = SystemStatus::load(&context.pool).await;
    let mut findings = checks::incidents(&system, &[], now);
    findings.extend(context.lag().finding());
    let (consumers, mut halted, mut outbox) = (system.consumers?, system.halted?, system.outbox?);

    let mut snapshots = Vec::new();
    for status in consumers {
        let halted: Vec<_> = halted.extract_if(.., |halt| halt.consumer == status.consumer.name).collect();
        let (state, reason) = status.state(halted.len(), now);
        let ConsumerStatus { consumer, stats, heartbeats, paused } = status;
        let outcomes = checks::outcomes::evaluate(&stats, &heartbeats);
        let is_degraded = outcomes.iter().any(|finding| finding.severity == Severity::Danger);
        let state = if is_degraded { state.min(ConsumerState::Degraded) } else { state };
        let state = if paused.is_some() { state.min(ConsumerState::Paused) } else { state };
        let lag = context.lag().of(&consumer.name, now);
        findings.extend(lag.finding(&consumer.name, now).filter(|_| state == ConsumerState::Running));
        snapshots.push(ConsumerSnapshot {
            activity: activity.remove(&consumer.id).unwrap_or_default(),
            outbox: outbox.extract_if(.., |backlog| backlog.consumer == consumer.name).collect(),
            consumer,
            state,
            reason,
            paused,
            stats,
            heartbeats,
            halted,
            lag,
        });
    }
    snapshots.sort_by_key(|snapshot| snapshot.state);
    Ok((snapshots, findings))
}
