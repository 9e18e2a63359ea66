//! Loads the data of the overview.

use std::ops::Add;

use super::chart::TimeRange;
use super::context::ConsoleContext;
use super::lag::ConsumerLag;
use crate::checks::{self, Severity};
use crate::consumer_state::ConsumerState;
use crate::stats::{self, StatsReport};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::store::consumers::{self, Consumer};
use handstamp_inbox::store::heartbeats::{self, HaltedPartition, Heartbeat, MessageCounts, WorkerStatus};
use handstamp_inbox::store::outbox_admin::{self, Backlog};
use handstamp_inbox::store::{Store, pauses};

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

/// Loads all consumers, the unhealthy ones first. Also returns the outbox backlogs of application code.
pub(super) async fn load<DB: Store>(
    context: &ConsoleContext<DB>,
    range: TimeRange,
    now: i64,
) -> Result<(Vec<ConsumerSnapshot>, Vec<Backlog>), Failure> {
    let pool = &context.pool;
    let (reports, _) = stats::collect(pool, None, None).await?;
    let consumers = consumers::list(pool).await?;
    let mut paused = pauses::list(pool).await?;
    let mut heartbeats = heartbeats::latest(pool).await?;
    let mut halted = heartbeats::halted_partitions(pool).await?;
    let mut activity = heartbeats::activity(pool, range.step, range.intervals).await?;
    let mut outbox = outbox_admin::backlogs(pool).await?;

    let mut snapshots = Vec::new();
    for report in reports {
        let Some(consumer) = consumers.iter().find(|consumer| consumer.name == report.consumer) else {
            continue;
        };
        let heartbeats: Vec<_> =
            heartbeats.extract_if(.., |heartbeat| heartbeat.consumer == consumer.id).collect();
        let halted: Vec<_> = halted.extract_if(.., |halt| halt.consumer == consumer.name).collect();
        let progress_age = report.progress.iter().map(|(row, _)| now - row.updated_at).min();
        let (state, reason) = ConsumerState::evaluate(consumer, &heartbeats, halted.len(), progress_age);
        let findings = checks::outcomes::evaluate(&report, &heartbeats);
        let is_degraded = findings.iter().any(|finding| finding.severity == Severity::Danger);
        let state = if is_degraded { state.min(ConsumerState::Degraded) } else { state };
        snapshots.push(ConsumerSnapshot {
            consumer: consumer.clone(),
            state: if paused.contains_key(&consumer.id) { state.min(ConsumerState::Paused) } else { state },
            reason,
            paused: paused.remove(&consumer.id),
            stats: report,
            heartbeats,
            halted,
            activity: activity.remove(&consumer.id).unwrap_or_default(),
            lag: context.lag().of(&consumer.name, now),
            outbox: outbox.extract_if(.., |backlog| backlog.consumer == consumer.name).collect(),
        });
    }
    snapshots.sort_by_key(|snapshot| snapshot.state);
    Ok((snapshots, outbox))
}
