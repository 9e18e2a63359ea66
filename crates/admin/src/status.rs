//! Loads the facts from which `doctor` and the console find incidents.

use sqlx::Pool;

use crate::consumer_state::ConsumerState;
use crate::stats::{self, StatsReport};
use handstamp_inbox::api::Store;
use handstamp_inbox::consumers::{self, pauses};
use handstamp_inbox::db::Consumer;
use handstamp_inbox::failure::Failure;
use handstamp_inbox::outbox;
use handstamp_inbox::outbox::admin::Backlog;
use handstamp_inbox::status::heartbeats::{self, HaltedPartition, Heartbeat};
use handstamp_inbox::timers::{self, DueTimers, schedules};

/// The current state of all consumers, the outbox and the timers. A part that fails to load does not hide the others.
pub(crate) struct SystemStatus {
    pub(crate) consumers: Result<Vec<ConsumerStatus>, Failure>,
    /// The consumers' queues and progress. Loaded only if `consumers`, which includes them, failed.
    pub(crate) sources: Result<Vec<StatsReport>, Failure>,
    pub(crate) halted: Result<Vec<HaltedPartition>, Failure>,
    pub(crate) outbox: Result<Vec<Backlog>, Failure>,
    pub(crate) timers: Result<DueTimers, Failure>,
    /// The consumers with an overdue schedule, each with the delay in milliseconds.
    pub(crate) schedules: Result<Vec<(String, i64)>, Failure>,
}

pub(crate) struct ConsumerStatus {
    pub(crate) consumer: Consumer,
    pub(crate) stats: StatsReport,
    /// Newest first.
    pub(crate) heartbeats: Vec<Heartbeat>,
    /// Why it is paused, if it is.
    pub(crate) paused: Option<String>,
}

impl SystemStatus {
    pub(crate) async fn load<DB: Store>(pool: &Pool<DB>) -> Self {
        let consumers = load_consumers(pool).await;
        let sources = match consumers {
            Ok(_) => Ok(Vec::new()),
            Err(_) => stats::sources(pool, None, None).await.map(|(reports, _)| reports),
        };
        Self {
            consumers,
            sources,
            halted: heartbeats::halted_partitions(pool).await,
            outbox: outbox::admin::backlogs(pool).await,
            timers: timers::oldest_due(pool, 0).await,
            schedules: schedules::overdue(pool).await,
        }
    }

    /// Returns a report with each consumer's queues and progress.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &StatsReport> {
        self.consumers.iter().flatten().map(|status| &status.stats).chain(self.sources.iter().flatten())
    }
}

impl ConsumerStatus {
    /// Returns the state of its workers and the reason, given the number of halted partitions.
    pub(crate) fn state(&self, halted: usize, now: i64) -> (ConsumerState, String) {
        let progress_age = self.stats.progress.iter().map(|(row, _)| now - row.updated_at).min();
        ConsumerState::evaluate(&self.consumer, &self.heartbeats, halted, progress_age)
    }
}

async fn load_consumers<DB: Store>(pool: &Pool<DB>) -> Result<Vec<ConsumerStatus>, Failure> {
    let (reports, _) = stats::collect(pool, None, None).await?;
    let consumers = consumers::list(pool).await?;
    let (mut heartbeats, mut paused) = (heartbeats::latest(pool).await?, pauses::list(pool).await?);
    let statuses = reports.into_iter().filter_map(|stats| {
        let consumer = consumers.iter().find(|consumer| consumer.name == stats.consumer)?.clone();
        let heartbeats = heartbeats.extract_if(.., |heartbeat| heartbeat.consumer == consumer.id).collect();
        Some(ConsumerStatus { paused: paused.remove(&consumer.id), consumer, stats, heartbeats })
    });
    Ok(statuses.collect())
}
