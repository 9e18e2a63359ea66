//! Reports what a driver does to the log, the metrics, the health report and the observers.

mod access;
mod batches;
mod inspection;
mod log;
mod partitions;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use self::access::AccessTracker;
use self::log::GroupLog;
use crate::context::WorkerContext;
use crate::error::WorkerError;
use crate::notice::{Notice, Observers};
use handstamp_core::message::Position;
use handstamp_flow::TopicPartition;
use handstamp_inbox::api::Store;
use handstamp_kafka::{ClientError, Denial, Kafka, Topics};
use handstamp_ops::health::Health;
use handstamp_ops::metrics::{GroupMetrics, Rebalance};
use handstamp_ops::report::{BatchReporter, BatchSource};

/// The reports of one consumer group's driver.
pub(super) struct GroupReporter {
    group: Arc<str>,
    topics: Topics,
    /// Indexed by topic.
    batches: Vec<Arc<BatchReporter>>,
    session_timeout: Duration,
    /// How long a message may be retried before that is a problem.
    retry_patience: Duration,
    observers: Observers,
    health: Health,
    /// Wakes the task that forwards dead letters.
    parked: Arc<Notify>,
    access: AccessTracker,
    log: GroupLog,
    metrics: GroupMetrics,
}

impl GroupReporter {
    pub(super) fn new<DB: Store>(
        context: &WorkerContext<DB>,
        group: &Arc<str>,
        topics: &Topics,
        consumers: Vec<&'static str>,
        kafka: &Kafka,
        parked: Arc<Notify>,
    ) -> Self {
        let health = &context.health;
        let batches = topics.all().zip(consumers).map(|(topic, name)| {
            let source = BatchSource::Topic { group: Arc::clone(group), topic: Arc::clone(topic) };
            context.reporters.reporter(name, source)
        });
        Self {
            batches: batches.collect(),
            log: GroupLog::new(kafka, group, topics),
            access: AccessTracker::default(),
            group: Arc::clone(group),
            topics: topics.clone(),
            retry_patience: context.intervals.retrying,
            observers: context.observers.clone(),
            health: health.clone(),
            session_timeout: kafka.session_timeout(),
            parked,
            metrics: GroupMetrics::new(group),
        }
    }

    pub(super) fn position(&self, tp: TopicPartition, offset: i64) -> Position {
        Position::new(Arc::clone(self.topics.name(tp)), tp.partition, offset)
    }

    pub(super) fn batches(&self, tp: TopicPartition) -> &Arc<BatchReporter> {
        &self.batches[usize::from(tp.topic)]
    }

    /// Explains why there is no assignment yet. `members` is the size of the group, if its coordinator has answered.
    pub(super) fn waiting_for_group(&self, members: Option<usize>) {
        match members {
            None => self.log.request_failed(),
            Some(0) => {}
            Some(members) => self.log.waiting_for_members(members, self.session_timeout),
        }
    }

    pub(super) fn assigned(&mut self, partitions: usize) {
        self.access.group_accepted();
        self.metrics.rebalanced(Rebalance::Assigned);
        self.log.owned(partitions);
    }

    pub(super) fn joined(&self) {
        self.health.update(|health| health.joined(&self.group));
    }

    pub(super) fn revoking(&self) {
        self.metrics.rebalanced(Rebalance::Revoked);
    }

    /// Reports lost partitions. A worker that keeps others is still in its group.
    pub(super) fn lost(&mut self, keeps_others: bool) {
        self.metrics.rebalanced(Rebalance::Lost);
        if !keeps_others {
            self.access.group_lost();
            self.health.update(|health| health.evicted(&self.group));
        }
    }

    pub(super) fn fetched(&mut self) {
        self.log.broker_responded();
    }

    pub(super) fn client_error(&mut self, client_error: &ClientError) {
        if let ClientError::Rebuilt { error } = client_error {
            self.metrics.rebuilt();
            let (group, error) = (Arc::clone(&self.group), error.clone());
            self.observers.notify(&Notice::ClientRebuilt { group, error });
        }
        if let ClientError::Denied(denial) = client_error {
            self.access.denied(denial, tokio::time::Instant::now().into_std());
        }
        self.log.client_error(client_error);
    }

    /// Handles the periodic metadata probe. `hidden` says for each topic whether describing it was denied, and
    /// `is_failing` whether fetching from it fails.
    pub(super) fn access_probed(&mut self, hidden: Option<&[bool]>, is_failing: impl Fn(u16) -> bool) {
        let Some(hidden) = hidden else {
            self.log.request_failed();
            return self.access.probe_failed();
        };
        let now = Instant::now();
        if hidden.contains(&true) {
            self.access.denied(&Denial::Topic, now);
        }
        self.access.expire_group_denial(now, self.session_timeout);
        let topics = (0..).zip(self.topics.names().zip(hidden));
        let unreadable = topics.filter(|(index, (_, hidden))| **hidden || is_failing(*index));
        self.access.probe_succeeded(unreadable.map(|(_, (name, _))| name.to_owned()).collect());
    }

    /// Reports the record that stops the worker.
    pub(super) fn stopped_at(&self, position: &Position) {
        self.log.stopped(position);
    }

    pub(super) fn stopping(&self, error: Option<&WorkerError>) {
        self.health.update(|health| health.stopping(error.map(ToString::to_string)));
    }

    pub(super) fn close_timed_out(&self) {
        self.log.not_closed();
    }
}
