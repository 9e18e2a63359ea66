//! The driver's log messages for operators.

use std::sync::Arc;
use std::time::{Duration, Instant};

use handstamp_core::duration;
use handstamp_ops::limiter::Limiter;
use tracing::{error, info, warn};

use crate::log::start_error::StartError;
use handstamp_core::message::Position;
use handstamp_flow::ReassignReason;
use handstamp_kafka::{ClientError, FaultReporter, Kafka, LookupError, Topics};

/// One client's rate-limited log. Logs the first event of each kind with its cause, and counts repeats.
#[derive(Debug)]
pub(super) struct GroupLog {
    group: Arc<str>,
    topics: Topics,
    is_static: bool,
    faults: FaultReporter,
    limiter: Limiter,
}

impl GroupLog {
    pub(super) fn new(kafka: &Kafka, group: &Arc<str>, topics: &Topics) -> Self {
        let faults = FaultReporter::new(kafka, Some(Arc::clone(group)));
        Self {
            group: Arc::clone(group),
            topics: topics.clone(),
            is_static: kafka.is_static_member(),
            faults,
            limiter: Limiter::default(),
        }
    }

    /// Logs what the cluster can tell about a failed request.
    pub(super) fn request_failed(&self) {
        self.faults.request_failed(self.topics.names());
    }

    fn lookup_failed(&self, cause: &StartError) {
        if let StartError::Kafka(_) = cause {
            self.request_failed();
        }
    }

    fn should_log(&mut self, kind: &str) -> Option<u64> {
        self.limiter.should_log(kind, Instant::now())
    }

    pub(super) fn waiting_for_members(&self, members: usize, session: Duration) {
        let advice = if self.is_static { "" } else { "; set group_instance_id to restart without that wait" };
        warn!(
            group = &*self.group,
            members,
            "no partitions yet: this worker waits for the group's other members. One that was killed stays in the \
             group until its session expires ({}, session.timeout.ms){advice}",
            duration::exact(session)
        );
    }

    pub(super) fn owned(&mut self, partitions: usize) {
        if partitions == 0 {
            info!(
                group = &*self.group,
                "the group has assigned no partitions to this worker: standing by until another member gives some up, or \
                 its session expires"
            );
        }
    }

    pub(super) fn started(&mut self, position: &Position, notes: &[String]) {
        for note in notes {
            warn!(group = &*self.group, partition = %format_args!("{}[{}]", position.topic, position.partition), "{note}");
        }
        info!(
            group = &*self.group,
            "reading {}[{}] from offset {}", position.topic, position.partition, position.offset
        );
    }

    pub(super) fn opening_failed(&mut self, cause: &StartError) {
        self.lookup_failed(cause);
        if let Some(repeats) = self.should_log("opening") {
            warn!(group = &*self.group, repeats, "failed to resolve start offsets; retrying: {cause}");
        }
    }

    pub(super) fn unchecked(&mut self, topic: &str, partition: i32, cause: &StartError) {
        self.lookup_failed(cause);
        if let Some(repeats) = self.should_log("unchecked") {
            warn!(
                group = &*self.group,
                repeats, "{topic}[{partition}] waits until its log can be checked for truncation: {cause}"
            );
        }
    }

    pub(super) fn refused(&self, topic: &str, partition: i32, reason: &str) {
        error!(group = &*self.group, "{topic}[{partition}] is halted: {reason}");
    }

    pub(super) fn truncated(&self, topic: &str, partition: i32, message: &str) {
        error!(group = &*self.group, "{topic}[{partition}]: {message}");
    }

    pub(super) fn reassigned(&self, topic: &str, partition: i32, reason: ReassignReason) {
        let reason = match reason {
            ReassignReason::WentBack => {
                "the database lost commits in a restore or failover; resuming from its stored progress"
            }
            ReassignReason::Superseded => {
                "an operator changed the progress; resolving the start offset again"
            }
            ReassignReason::Resumed => "a paused handler has resumed; reading again from its progress",
        };
        warn!(group = &*self.group, "{topic}[{partition}]: {reason}");
    }

    pub(super) fn stalled(&self, position: &Position) {
        error!(group = &*self.group, %position, "the Kafka client stopped fetching a partition that has records; rebuilding it");
    }

    pub(super) fn unreachable(&mut self, position: &Position, cause: &LookupError) {
        self.request_failed();
        if let Some(repeats) = self.should_log("unreachable") {
            error!(group = &*self.group, %position, repeats, "cannot reach the leader of an idle partition: {cause}");
        }
    }

    pub(super) fn open_transaction(&mut self, position: &Position) {
        if let Some(repeats) = self.should_log("open transaction") {
            warn!(group = &*self.group, %position, repeats, "waiting for a producer to commit or abort its Kafka transaction");
        }
    }

    pub(super) fn stopped(&self, position: &Position) {
        error!(
            group = &*self.group, %position,
            "stopped consuming at this message or its batch; waiting for running handlers"
        );
    }

    pub(super) fn committed(&mut self, error: Option<&LookupError>) {
        match error {
            Some(cause) => {
                if cause.is_unanswered() {
                    self.request_failed();
                }
                if let Some(repeats) = self.should_log("commit") {
                    warn!(
                        group = &*self.group,
                        repeats,
                        "failed to commit offsets; the next commit covers them, and the inbox skips any \
                         redeliveries: {cause}"
                    );
                }
            }
            None => {
                if self.limiter.reset("commit") {
                    info!(group = &*self.group, "offset commits have recovered");
                }
            }
        }
    }

    pub(super) fn broker_responded(&mut self) {
        if self.limiter.reset("broker") {
            info!(group = &*self.group, "the brokers are reachable again");
        }
    }

    pub(super) fn client_error(&mut self, error: &ClientError) {
        let (kind, text) = match error {
            ClientError::Broker { code } => ("broker", format!("Kafka client error; retrying: {code}")),
            ClientError::Evicted => (
                "evicted",
                "this worker exceeded max.poll.interval.ms and was evicted from the group; rejoining. The \
                 inbox skips any redeliveries"
                    .to_owned(),
            ),
            ClientError::Denied(denial) => {
                ("not allowed", format!("cannot access Kafka, retrying: {denial}"))
            }
            ClientError::Settings { code } => (
                "settings",
                format!(
                    "the group refuses this client's settings ({code}): compare session.timeout.ms with the \
                     broker's limits and partition.assignment.strategy with the other members'"
                ),
            ),
            ClientError::Rebalance { what, error } => {
                ("rebalance", format!("failed to {what} partitions; retrying: {error}"))
            }
            ClientError::Rebuilt { error } => ("rebuilt", format!("recreating the Kafka client: {error}")),
        };
        if let Some(repeats) = self.should_log(kind) {
            warn!(group = &*self.group, repeats, "{text}");
        }
    }

    pub(super) fn not_closed(&self) {
        warn!(
            group = &*self.group,
            "timed out leaving the consumer group; it will rebalance after the session timeout"
        );
    }
}
