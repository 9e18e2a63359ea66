use std::fmt;
use std::sync::Arc;

use serde::{Serialize, Serializer};

use handstamp_core::escape::Escaped;
use handstamp_core::sink::KAFKA;

/// A snapshot of a worker's health. Its error texts can quote messages, so do not serve it publicly.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HealthReport {
    /// `true` until `run` ends.
    pub live: bool,
    /// Whether the worker has started and is not stopping, whatever the state of its consumers.
    pub serving: bool,
    /// Whether calls succeed, and due work finishes in every assigned partition, queue and the database.
    pub ready: bool,
    /// Why it is not ready; empty if it is.
    pub problems: Vec<Problem>,
    /// Conditions that need attention but do not affect readiness.
    pub warnings: Vec<Warning>,
    /// The assigned partitions, sorted by group, topic and partition.
    pub partitions: Vec<PartitionHealth>,
    /// The outbox backlog. `None` until it is first counted, or if this worker neither publishes nor has a sink.
    pub outbox: Option<OutboxHealth>,
    /// The queues that the worker reads.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub queues: Vec<QueueHealth>,
}

/// The state of one consumer on one queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct QueueHealth {
    /// The consumer.
    pub consumer: &'static str,
    /// The source's name.
    #[serde(serialize_with = "text")]
    pub source: Arc<str>,
    /// The number of messages received and not yet acknowledged.
    pub held: usize,
    /// The number of unprocessed messages that the broker reported as deleted since the worker started.
    pub lost: u64,
    /// The number of messages that waited in the broker at the last probe, if it tells.
    pub backlog: Option<u64>,
    /// Why the queue counts as stalled, if it does.
    pub stalled: Option<String>,
    /// Why the worker cannot receive, if it cannot.
    pub error: Option<String>,
    /// The database error that one message keeps hitting, if any.
    pub stuck: Option<String>,
    /// Broker settings that can lose or reorder messages.
    pub warnings: Vec<String>,
}

impl QueueHealth {
    pub(super) fn problem(&self) -> Option<Problem> {
        Some(Problem::Source {
            consumer: self.consumer,
            source: Arc::clone(&self.source),
            error: self.error.as_ref().or(self.stalled.as_ref())?.clone(),
        })
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = Warning> {
        let lost =
            (self.lost > 0).then(|| format!("the broker deleted {} unprocessed message(s)", self.lost));
        let stuck =
            self.stuck.as_ref().map(|error| format!("one message keeps hitting a database error: {error}"));
        lost.into_iter().chain(stuck).map(|error| Warning::Source {
            consumer: self.consumer,
            source: Arc::clone(&self.source),
            error,
        })
    }
}

/// The unpublished events of all consumers in the database, counted about every five seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct OutboxHealth {
    /// All unpublished events, up to 100,000.
    pub pending: u64,
    /// Events that a broker refused, up to 100,000.
    pub refused: u64,
}

/// A condition that makes a worker unready. Its `Display` text says what to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "problem", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Problem {
    /// `run` was not called yet.
    NotStarted,
    /// The worker is running its startup checks against the database and Kafka.
    Starting,
    /// The worker is draining, after a shutdown request or a fatal error.
    Stopping {
        /// The fatal error, or `None` for a requested shutdown.
        error: Option<String>,
    },
    /// `run` has ended.
    Ended {
        /// The error, if `run` failed.
        error: Option<String>,
    },
    /// The group has not admitted this process yet, or has removed it.
    NoAssignment {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
    },
    /// The worker is resolving a partition's start offset for the first time, or has been for 45 seconds.
    Opening {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The partition.
        partition: i32,
    },
    /// The worker cannot resolve start offsets because Kafka or the database is failing.
    CannotOpen {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The lookup error.
        error: String,
    },
    /// A partition is halted until an operator intervenes, or the worker stays out of its group.
    Refused {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The cause and how to fix it.
        reason: String,
    },
    /// The worker skips a topic that matches a pattern, because the topic's retention exceeds the
    /// handler's key retention.
    TopicRefused {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The cause and how to fix it.
        reason: String,
    },
    /// Every database operation has failed for at least 10 seconds.
    Database {
        /// The duration of the outage so far.
        seconds: u64,
        /// The most recent error.
        error: String,
    },
    /// A partition has readable records, but no handler is running and it makes no progress. The worker rebuilds its
    /// Kafka client until it does.
    Stalled {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The next offset to process.
        offset: i64,
    },
    /// Most of a handler's messages fail, so the worker has opened its circuit breaker and probes until it recovers.
    CircuitOpen {
        /// The consumer.
        consumer: &'static str,
    },
    /// TLS or authentication fails, or an ACL on a topic or the group is missing. The worker resumes when
    /// access is restored.
    AccessDenied {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// What was denied, and how to fix it.
        error: String,
    },
    /// The worker cannot receive from a queue, and keeps reconnecting.
    Source {
        /// The consumer.
        consumer: &'static str,
        /// The source's name.
        #[serde(serialize_with = "text")]
        source: Arc<str>,
        /// The cause.
        error: String,
    },
    /// A partition is idle and its leader does not answer, so it may have records that the worker cannot see.
    Unreachable {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The partition.
        partition: i32,
    },
    /// A message has been retried for over 45 seconds, and blocks the messages ordered after it.
    NoProgress {
        /// The consumer.
        consumer: &'static str,
        /// The topic or queue, or `database` for stored messages, replays and the writes after external calls.
        #[serde(serialize_with = "text")]
        source: Arc<str>,
        /// Which message it is.
        message: String,
        /// Its most recent error.
        error: String,
    },
    /// An operator has paused a consumer, or its calls could not be recorded. That lasts until `handstamp consumers resume`.
    Paused {
        /// The consumer.
        consumer: &'static str,
        /// Why it is paused.
        reason: String,
    },
    /// A worker that runs with a server cannot start until a broker answers.
    AwaitingBroker {
        /// The most recent error.
        error: String,
    },
    /// The relay sends nothing, because the outbox's other relays use another Kafka cluster or partitioner.
    OutboxRoute {
        /// Their partitioner and cluster id.
        other: String,
        /// This relay's.
        own: String,
    },
    /// For 45 seconds, every message from one source has failed or been parked, and at least five different ones have.
    Failing {
        /// The consumer.
        consumer: &'static str,
        /// The topic or queue, `database` for stored and enqueued messages, `webhook` or `apply`.
        #[serde(serialize_with = "text")]
        source: Arc<str>,
        /// The most recent error.
        error: String,
    },
    /// For 45 seconds, a queue's broker has accepted no acknowledgement.
    Unacknowledged {
        /// The consumer.
        consumer: &'static str,
        /// The source's name.
        #[serde(serialize_with = "text")]
        source: Arc<str>,
        /// The most recent error.
        error: String,
    },
    /// Messages that wait in the database do not finish, or blocked ones keep accumulating.
    Backlog {
        /// The consumer.
        consumer: &'static str,
        /// What the worker observed.
        reason: String,
    },
}

/// A condition that needs attention but does not affect readiness. It may worsen over time.
/// Its `Display` text describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "warning", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Warning {
    /// At least two consecutive sweeps have failed, so the inbox is growing.
    Sweeps {
        /// The consumer.
        consumer: &'static str,
        /// The number of consecutive failures.
        failures: u32,
        /// The most recent error.
        error: String,
    },
    /// One message has caused at least 20 database failures while others succeeded. It blocks the
    /// messages ordered after it.
    Stuck {
        /// The consumer.
        consumer: &'static str,
        /// The message's topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// Its partition.
        partition: i32,
        /// Its offset.
        offset: i64,
        /// The most recent error.
        error: String,
    },
    /// A partition cannot be read further until a producer commits or aborts its Kafka transaction.
    OpenTransaction {
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The partition.
        partition: i32,
        /// The next offset to process.
        offset: i64,
    },
    /// A broker refused outbox events. Each blocks later events with the same topic and key.
    OutboxRefused {
        /// The number of refused events.
        events: u64,
    },
    /// An outbox event has waited for a minute: no worker relays its destination, or the broker is down or too slow.
    OutboxDelayed {
        /// A sink's name, or `kafka`.
        destination: String,
        /// The number of unsent events for this destination.
        events: u64,
    },
    /// A queue lost messages, or one of its messages is stuck.
    Source {
        /// The consumer.
        consumer: &'static str,
        /// The source's name.
        #[serde(serialize_with = "text")]
        source: Arc<str>,
        /// The cause.
        error: String,
    },
    /// A schema registry failed in the last minute. Messages wait unless their schema is cached.
    SchemaRegistry {
        /// The latest error.
        error: String,
    },
    /// The error behind a [`Problem::CircuitOpen`].
    Failing {
        /// The consumer.
        consumer: &'static str,
        /// Its handler's most recent error.
        error: String,
    },
    /// A message has waited 10 minutes for an earlier version of its `sequence`.
    SequenceGap {
        /// The consumer.
        consumer: &'static str,
    },
    /// No topic matches a pattern. The worker reads any that is created later.
    UnmatchedPattern {
        /// The consumer.
        consumer: &'static str,
        /// The pattern.
        pattern: String,
    },
    /// A timer has been due for a minute and has not fired.
    TimersOverdue {
        /// How long the oldest has been due.
        seconds: u64,
    },
    /// A consumer in this database has no running worker, and a job that has been due for 30 seconds.
    NoWorker {
        /// The consumer.
        consumer: String,
    },
    /// Jobs or messages wait behind a dead letter with their key.
    Blocked {
        /// The consumer.
        consumer: &'static str,
        /// The id of the oldest such dead letter.
        letter: i64,
    },
    /// A dead letter holds its key, and no retry will release it. It needs a deploy or an operator.
    HeldKey {
        /// The consumer.
        consumer: &'static str,
        /// The id of the oldest such dead letter.
        letter: i64,
    },
    /// No worker of this database has read these partitions for longer than a session timeout. Usually another
    /// program has joined the group.
    UnreadPartitions {
        /// The group.
        #[serde(serialize_with = "text")]
        group: Arc<str>,
        /// The topic.
        #[serde(serialize_with = "text")]
        topic: Arc<str>,
        /// The partitions, in ascending order.
        partitions: Vec<i32>,
    },
}

/// The health of one assigned partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct PartitionHealth {
    /// The group.
    #[serde(serialize_with = "text")]
    pub group: Arc<str>,
    /// The topic.
    #[serde(serialize_with = "text")]
    pub topic: Arc<str>,
    /// The partition.
    pub partition: i32,
    /// The partition's state.
    pub state: PartitionState,
}

/// The state of an assigned partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PartitionState {
    /// The worker is resolving the start offset.
    Opening,
    /// The worker is reading the partition.
    Reading,
    /// The partition is halted until an operator intervenes.
    Refused,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotStarted => f.write_str("the worker was not started: call `run`"),
            Self::Starting => {
                f.write_str("the worker is starting: connecting to the database and the brokers")
            }
            Self::OutboxRoute { other, own } => write!(
                f,
                "other relays use the partitioner and cluster {other}, so this one with {own} sends nothing; use the \
                 same settings, give this service its own HANDSTAMP_SCHEMA, or run `handstamp outbox reroute {}`",
                handstamp_inbox::consumers::in_shell(own)
            ),
            Self::AwaitingBroker { error } => write!(f, "the worker is waiting to start: {error}"),
            Self::Stopping { error: None } => {
                f.write_str("the worker is stopping: waiting for running handlers")
            }
            Self::Stopping { error: Some(error) } => write!(f, "the worker is stopping: {error}"),
            Self::Ended { error: None } => f.write_str("the worker was stopped"),
            Self::Ended { error: Some(error) } => write!(f, "the worker failed: {error}"),
            Self::NoAssignment { group } => {
                write!(
                    f,
                    "group {group}: waiting for a partition assignment; if this persists and no partition is \
                     halted, check that the brokers are reachable"
                )
            }
            Self::Opening { group, topic, partition } => {
                write!(f, "group {group}: resolving the start offset of {topic}[{partition}]")
            }
            Self::CannotOpen { group, error } => {
                write!(f, "group {group}: failed to resolve start offsets; retrying: {error}")
            }
            Self::Refused { group, topic, partition, reason } => {
                write!(f, "group {group}: {topic}[{partition}] is halted: {reason}")
            }
            Self::TopicRefused { group, topic, reason } => {
                write!(f, "group {group}: topic {topic} is skipped: {reason}")
            }
            Self::Stalled { group, topic, partition, offset } => {
                write!(
                    f,
                    "group {group}: {topic}[{partition}] is stalled at offset {offset}; rebuilding the client"
                )
            }
            Self::Unreachable { group, topic, partition } => {
                write!(
                    f,
                    "group {group}: cannot reach the leader of {topic}[{partition}]; check that it has one, and that \
                     this host can connect to every broker"
                )
            }
            Self::NoProgress { consumer, message, error, .. } => {
                write!(f, "consumer {consumer} keeps retrying {}: {}", Escaped(message), Escaped(error))
            }
            Self::Paused { consumer, reason } => {
                write!(
                    f,
                    "consumer {consumer} is paused until `handstamp consumers resume {consumer}`: {}",
                    Escaped(reason)
                )
            }
            Self::Failing { consumer, source, error } if &**source == "database" => {
                write!(f, "consumer {consumer} fails on every job or waiting message: {}", Escaped(error))
            }
            Self::Failing { consumer, source, error } => {
                write!(f, "consumer {consumer} fails on every message from {source}: {}", Escaped(error))
            }
            Self::Unacknowledged { consumer, source, error } => {
                write!(f, "consumer {consumer} cannot acknowledge messages of {source}: {}", Escaped(error))
            }
            Self::Backlog { consumer, reason } => {
                write!(f, "consumer {consumer} has a backlog in the database: {reason}")
            }
            Self::AccessDenied { group, error } => write!(f, "group {group}: cannot access Kafka: {error}"),
            Self::Source { consumer, source, error } => {
                write!(f, "consumer {consumer} cannot receive from {source}: {}", Escaped(error))
            }
            Self::CircuitOpen { consumer } => {
                write!(f, "consumer {consumer} has an open circuit breaker because most of its messages fail")
            }
            Self::Database { seconds, error } => {
                let error = Escaped(error);
                write!(f, "every database request has failed for {seconds} s: {error}")
            }
        }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failing { consumer, error } => {
                write!(f, "consumer {consumer} last failed with: {}", Escaped(error))
            }
            Self::SequenceGap { consumer } => {
                write!(
                    f,
                    "consumer {consumer} waits for a missing version; see `handstamp dlq list {consumer} --reason early`"
                )
            }
            Self::Blocked { consumer, letter } => write!(
                f,
                "a dead letter of consumer {consumer} blocks later jobs or messages; see `handstamp dlq show {letter}`"
            ),
            Self::HeldKey { consumer, letter } => write!(
                f,
                "a key of consumer {consumer} is held by a dead letter that has no retry scheduled; see `handstamp dlq show {letter}`"
            ),
            Self::UnmatchedPattern { pattern, .. } => {
                write!(f, "no topic matches `{pattern}`; watching for new topics")
            }
            Self::TimersOverdue { seconds } => {
                write!(f, "a timer is overdue by {seconds} s; see `handstamp timers list --overdue`")
            }
            Self::NoWorker { consumer } => write!(
                f,
                "jobs wait that no running worker handles; {}, or run `handstamp jobs cancel --consumer {consumer}`",
                handstamp_inbox::jobs::unattended::remedy(consumer)
            ),
            Self::UnreadPartitions { group, topic, partitions } => {
                let advice = unread_advice(group);
                write!(f, "no worker of this database reads {topic}{partitions:?}. {advice}")
            }
            Self::SchemaRegistry { error } => write!(f, "{}", Escaped(error)),
            Self::OpenTransaction { topic, partition, offset } => {
                write!(f, "{topic}[{partition}] waits for the open Kafka transaction at offset {offset}")
            }
            Self::Source { consumer, source, error } => {
                write!(f, "consumer {consumer}: {source}: {}", Escaped(error))
            }
            Self::OutboxDelayed { destination, events } => {
                let advice = relay_advice(destination);
                write!(f, "{events} outbox event(s) for `{destination}` are delayed. {advice}")
            }
            Self::OutboxRefused { events } => {
                write!(f, "a broker refused {events} outbox event(s); see `handstamp outbox list --refused`")
            }
            Self::Sweeps { consumer, failures, error } => {
                write!(
                    f,
                    "consumer {consumer}: pruning expired keys failed {failures} times in a row: {error}"
                )
            }
            Self::Stuck { consumer, topic, partition, offset, error } => {
                let error = Escaped(error);
                write!(
                    f,
                    "consumer {consumer}: {topic}[{partition}] offset {offset} keeps hitting a database \
                     error and blocks later messages: {error}"
                )
            }
        }
    }
}

/// Serializes an `Arc<str>` without requiring serde's `rc` feature.
fn text<S: Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

/// Says how to get a group's partitions back to the workers of this database.
pub fn unread_advice(group: &str) -> String {
    format!(
        "Find the member that has them with \
         `kafka-consumer-groups.sh --bootstrap-server \"$KAFKA_BROKERS\" --describe --group {}`. If it uses another \
         database, stop it or give it another group. The workers then catch up. Otherwise restore its \
         connection to this database, or restart it",
        handstamp_inbox::consumers::in_shell(group)
    )
}

/// Says what to check when events for `destination` are not being sent.
pub fn relay_advice(destination: &str) -> String {
    match destination {
        KAFKA => "Check that `handstamp relay`, or a worker with `.kafka(…)` and `.outbox()`, is running and can reach \
                  Kafka, or select another broker with `Record::via`"
            .to_owned(),
        sink => {
            format!("Check that a worker with `.publish_to({sink:?}, …)` is running and can reach its broker")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Problem;

    #[test]
    fn failing_jobs_do_not_blame_the_database() {
        let problem = Problem::Failing { consumer: "mails", source: "database".into(), error: "503".into() };
        assert_eq!(problem.to_string(), "consumer mails fails on every job or waiting message: 503");
    }
}
