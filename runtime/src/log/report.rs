//! The driver's log messages for operators.

use std::sync::Arc;
use std::time::{Duration, Instant};

use handstamp_ops::limiter::Limiter;
use tracing::{error, info, warn};

use handstamp_core::message::Position;
use handstamp_flow::ReassignReason;
use handstamp_inbox::apply::banner::human;
use handstamp_kafka::{ClientError, LookupError};

/// One client's rate-limited log. Logs the first event of each kind with its cause, and counts repeats.
#[derive(Debug)]
pub(super) struct Log {
    group: Arc<str>,
    limiter: Limiter,
}

impl Log {
    pub(super) fn new(group: Arc<str>) -> Self {
        Self { group, limiter: Limiter::default() }
    }

    fn should_log(&mut self, kind: &str) -> Option<u64> {
        self.limiter.should_log(kind, Instant::now())
    }

    pub(super) fn waiting_for_group(&self, session: Duration) {
        info!(
            group = &*self.group,
            "no partitions yet: if a process of this group died without leaving, its session has to end first \
             ({} by session.timeout.ms); a static member (group_instance_id) comes back at once",
            human(session)
        );
    }

    pub(super) fn owned(&mut self, partitions: usize) {
        if partitions == 0 {
            info!(group = &*self.group, "the group has assigned no partitions to this worker: standing by");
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

    pub(super) fn opening_failed(&mut self, cause: &str) {
        if let Some(repeats) = self.should_log("opening") {
            warn!(group = &*self.group, repeats, "cannot look up where to start, trying again: {cause}");
        }
    }

    pub(super) fn refused(&self, topic: &str, partition: i32, reason: &str) {
        error!(group = &*self.group, "{topic}[{partition}] is not read: {reason}");
    }

    pub(super) fn truncated(&self, topic: &str, partition: i32, message: &str) {
        error!(group = &*self.group, "{topic}[{partition}]: {message}");
    }

    pub(super) fn reassigned(&self, topic: &str, partition: i32, reason: ReassignReason) {
        let reason = match reason {
            ReassignReason::WentBack => {
                "the database went back in time (restored or failed over to an older state): reading again from \
                 what it remembers"
            }
            ReassignReason::Superseded => {
                "its progress was changed by an operator: looking up its start again"
            }
        };
        warn!(group = &*self.group, "{topic}[{partition}]: {reason}");
    }

    pub(super) fn stalled(&self, position: &Position) {
        error!(group = &*self.group, %position, "the Kafka client stopped fetching a partition that has records; rebuilding it");
    }

    pub(super) fn open_transaction(&mut self, position: &Position) {
        if let Some(repeats) = self.should_log("open transaction") {
            warn!(group = &*self.group, %position, repeats, "waiting for a producer to commit or abort its Kafka transaction");
        }
    }

    pub(super) fn stopped(&self, position: &Position) {
        error!(group = &*self.group, %position, "nothing is read any more: finishing what runs");
    }

    pub(super) fn committed(&mut self, error: Option<&LookupError>) {
        match error {
            Some(cause) => {
                if let Some(repeats) = self.should_log("commit") {
                    warn!(
                        group = &*self.group,
                        repeats,
                        "offsets were not committed, the next commit replaces it (nothing is lost, the inbox \
                         knows what was applied): {cause}"
                    );
                }
            }
            None => {
                if self.limiter.over("commit") {
                    info!(group = &*self.group, "offsets are committed again");
                }
            }
        }
    }

    pub(super) fn broker_answers(&mut self) {
        if self.limiter.over("broker") {
            info!(group = &*self.group, "the brokers answer again");
        }
    }

    pub(super) fn trouble(&mut self, trouble: &ClientError) {
        let (kind, text) = match trouble {
            ClientError::Broker { code } => ("broker", format!("Kafka is in trouble, the client keeps trying; if it lasts, check the brokers and their addresses: {code}")),
            ClientError::Evicted => (
                "evicted",
                "this process was too late and the group went on without it (max.poll.interval.ms); it joins \
                 again, and what it was doing is skipped by whoever comes second"
                    .to_owned(),
            ),
            ClientError::Denied(denial) => ("not allowed", format!("cannot access Kafka, retrying: {denial}")),
            ClientError::Settings { code } => (
                "settings",
                format!(
                    "the group refuses this client's settings ({code}): compare session.timeout.ms with the \
                     broker's limits and partition.assignment.strategy with the other members'"
                ),
            ),
            ClientError::Rebalance { what, error } => ("rebalance", format!("{what} was refused, trying again: {error}")),
            ClientError::Rebuilt { error } => ("rebuilt", format!("the Kafka client is beyond repair and is made anew: {error}")),
        };
        if let Some(repeats) = self.should_log(kind) {
            warn!(group = &*self.group, repeats, "{text}");
        }
    }

    pub(super) fn not_closed(&self) {
        warn!(
            group = &*self.group,
            "the Kafka client did not leave its group in time; the group goes on after its session timeout"
        );
    }
}
