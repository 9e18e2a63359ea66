//! Reports a worker's health and message counts to the database, for the console and `doctor`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;

use tokio::time::timeout;
use tracing::debug;
use uuid::Uuid;

use super::lost_commits::LostCommitCheck;
use super::{ConsumerScope, MaintenanceTask, Scopes};
use crate::health::{Health, HealthReport, PartitionHealth, Problem, Warning};
use crate::maintenance::heartbeat_written;
use crate::report::{PRUNE_INTERVAL, Reporters};
use handstamp_core::error::BoxError;
use handstamp_inbox::api::Store;
use handstamp_inbox::db::{audit, executable};
use handstamp_inbox::failure::Failure;
use handstamp_inbox::status::Caveat;
use handstamp_inbox::status::heartbeats::{self, AssignedPartition, WorkerStatus};
use handstamp_inbox::transaction::SharedConnection;

/// How long a shutdown waits for the last heartbeat.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The most characters stored of one error.
const MAX_ERROR_CHARS: usize = 2_000;

/// Writes a heartbeat for each consumer, and a last one at shutdown.
pub struct Heartbeat<DB: Store> {
    connection: SharedConnection<DB>,
    worker: Uuid,
    host: String,
    health: Health,
    reporters: Reporters,
    scopes: Scopes,
    period: Duration,
    prune_at: Instant,
    /// Whether heartbeats are the worker's only writes, and so decide whether it reports a database outage.
    pub probes_database: bool,
    /// The caveats of each consumer's options, by its name.
    pub caveats: BTreeMap<&'static str, Vec<Caveat>>,
    /// The `when` filter of each consumer, by its name.
    pub filters: BTreeMap<&'static str, String>,
    /// The consumers that can apply an event again.
    pub reappliable: BTreeMap<&'static str, heartbeats::ReapplyTerms>,
    pub lost_commits: LostCommitCheck,
}

impl<DB: Store> Heartbeat<DB> {
    pub fn new(
        connection: &SharedConnection<DB>,
        scopes: Scopes,
        health: &Health,
        reporters: Reporters,
        period: Duration,
    ) -> Self {
        Self {
            connection: connection.clone(),
            worker: Uuid::now_v7(),
            host: audit::hostname(),
            health: health.clone(),
            reporters,
            scopes,
            period,
            prune_at: Instant::now(),
            probes_database: false,
            caveats: BTreeMap::new(),
            filters: BTreeMap::new(),
            reappliable: BTreeMap::new(),
            lost_commits: LostCommitCheck::default(),
        }
    }

    async fn write(&mut self, status: impl Fn(&ConsumerScope) -> WorkerStatus) -> Result<(), Failure> {
        let (scopes, prunes) = (self.scopes.borrow().clone(), Instant::now() >= self.prune_at);
        self.lost_commits.run(&self.connection, self.worker).await?;
        let sequence = self.lost_commits.next_sequence();
        let rows: Vec<_> = scopes
            .iter()
            .map(|scope| {
                (
                    scope.id,
                    self.reporters.totals(scope.name),
                    WorkerStatus {
                        host: self.host.clone(),
                        caveats: self.caveats.get(scope.name).cloned().unwrap_or_default(),
                        filter: self.filters.get(scope.name).map(truncate),
                        reapply: self.reappliable.get(scope.name).copied(),
                        build: executable::known().map(|build| build.0),
                        sequence,
                        caught_up: self.lost_commits.caught_up(scope.id),
                        ..status(scope)
                    },
                )
            })
            .collect();
        heartbeats::write_all(&self.connection, self.worker, &rows).await?;
        self.lost_commits.confirm();
        for scope in &scopes {
            heartbeat_written(scope.name);
            if prunes {
                self.prune_at = Instant::now() + PRUNE_INTERVAL;
                heartbeats::prune(self.connection.pool(), scope.id).await?;
            }
        }
        Ok(())
    }
}

impl<DB: Store> MaintenanceTask for Heartbeat<DB> {
    const ACTIVITY: &'static str = "writing heartbeats";

    async fn pass(&mut self) -> Result<Duration, BoxError> {
        let report = self.health.report();
        let written = self.write(|scope| scope.status(&report)).await;
        match &written {
            _ if !self.probes_database => {}
            Ok(()) => self.health.database_works(),
            Err(failure) => self.health.database_failed(failure),
        }
        Ok(written.map(|()| self.period)?)
    }

    async fn finish(&mut self) {
        // Otherwise the worker's future was dropped, which is no clean exit.
        let Some(Problem::Stopping { error }) = self.health.report().problems.into_iter().next() else {
            return;
        };
        let health = self.health.clone();
        let status = |scope: &ConsumerScope| WorkerStatus {
            exited: true,
            error: error.as_ref().map(truncate),
            group: scope.group.as_deref().filter(|group| health.has_read(group)).map(str::to_owned),
            ..WorkerStatus::default()
        };
        if !matches!(timeout(FINAL_WRITE_TIMEOUT, self.write(status)).await, Ok(Ok(()))) {
            debug!("the final heartbeat failed");
        }
    }
}

/// Selects the parts of a worker's health report that concern one consumer.
impl ConsumerScope {
    fn status(&self, report: &HealthReport) -> WorkerStatus {
        let mut status =
            WorkerStatus { group: self.group.as_deref().map(str::to_owned), ..WorkerStatus::default() };
        let mut halted = BTreeMap::new();
        for problem in &report.problems {
            match problem {
                Problem::Refused { group, topic, partition, reason } => {
                    halted.insert((group, topic, partition), truncate(reason));
                }
                // These are normal during startup and shutdown. Readers take a pause from the consumer's row.
                Problem::Starting
                | Problem::Opening { .. }
                | Problem::Stopping { error: None }
                | Problem::Paused { .. } => {}
                // The topic was left out, so it is not in `self.topics`.
                Problem::TopicRefused { group, .. } if self.group.as_ref() == Some(group) => {
                    status.problems.push(truncate(problem));
                }
                _ if !self.includes(problem) => {}
                Problem::CircuitOpen { .. } => {
                    let error = report.warnings.iter().find_map(|warning| match warning {
                        Warning::Failing { consumer, error } if *consumer == self.name => {
                            Some(format!(": {error}"))
                        }
                        _ => None,
                    });
                    status.problems.push(truncate(&format!("{problem}{}", error.unwrap_or_default())));
                }
                Problem::NoAssignment { .. } => {
                    status.is_outside = true;
                    status.warnings.push(truncate(problem));
                }
                _ => status.problems.push(truncate(problem)),
            }
        }
        // The outbox warnings cover the whole database. Readers count each consumer's events in the outbox itself,
        // and find gaps, blocked messages, overdue timers and missing workers in the tables too.
        let warnings = report.warnings.iter().filter(|warning| {
            !matches!(
                warning,
                Warning::OutboxRefused { .. }
                    | Warning::OutboxDelayed { .. }
                    | Warning::Failing { .. }
                    | Warning::SequenceGap { .. }
                    | Warning::Blocked { .. }
                    | Warning::HeldKey { .. }
                    | Warning::TimersOverdue { .. }
                    | Warning::NoWorker { .. }
            )
        });
        for warning in warnings.filter(|warning| self.includes(warning)) {
            if let Warning::UnreadPartitions { topic, partitions, .. } = warning {
                status.unread.entry(topic.to_string()).or_default().extend(partitions);
            } else {
                status.warnings.push(truncate(warning));
            }
        }
        for PartitionHealth { group, topic, partition, .. } in &report.partitions {
            if self.group.as_ref() == Some(group) && self.topics.contains(topic) {
                let halted = halted.remove(&(group, topic, partition));
                status.partitions.push(AssignedPartition {
                    topic: topic.to_string(),
                    partition: *partition,
                    halted,
                });
            }
        }
        status
    }

    /// Matches on the fields of the probes' JSON, which all problems and warnings name alike.
    fn includes(&self, condition: &impl Serialize) -> bool {
        let fields = serde_json::to_value(condition).unwrap_or_default();
        fields["consumer"].as_str().is_none_or(|name| name == self.name)
            && fields["group"].as_str().is_none_or(|group| self.group.as_deref() == Some(group))
            && fields["topic"].as_str().is_none_or(|topic| self.topics.iter().any(|own| **own == *topic))
    }
}

pub(crate) fn truncate(text: &impl ToString) -> String {
    text.to_string().chars().take(MAX_ERROR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use handstamp_inbox::api::handler::Options;
    use handstamp_inbox::db::ConsumerId;

    #[test]
    fn a_consumer_reports_only_its_own_problems() {
        let scope = ConsumerScope {
            id: ConsumerId(1),
            name: "own",
            options: Options::new(),
            group: Some("own".into()),
            topics: vec!["own".into()],
        };
        let stalled = |group: &str, topic: &str| Problem::Stalled {
            group: group.into(),
            topic: topic.into(),
            partition: 0,
            offset: 0,
        };
        let own = [
            stalled("own", "own"),
            Problem::CircuitOpen { consumer: "own" },
            Problem::Database { seconds: 10, error: String::new() },
        ];
        let others =
            [stalled("other", "own"), stalled("own", "other"), Problem::CircuitOpen { consumer: "other" }];
        let mut report = Health::default().report();
        report.problems = [own.clone(), others].concat();
        assert_eq!(scope.status(&report).problems, own.map(|problem| problem.to_string()));
    }
}
