//! Blocking metadata requests outside of a consumer group. Errors name the cause and the fix.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::metadata::{Metadata, MetadataPartition, MetadataTopic};

use super::client::{Client, LookupClient, REQUEST_TIMEOUT};
use super::diagnostics::Diagnostics;
use super::faults::explained;
use super::{Denial, Kafka};

/// How long to wait for a topic to appear. A new topic takes a moment to reach every broker.
const MISSING_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for any broker to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to try other brokers when one rejects the connection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a worker cannot start.
pub enum NotReady {
    /// The configuration or the topics must be changed.
    Misconfigured(String),
    /// The brokers are unreachable or deny access.
    Unavailable(String),
}

/// Checks that the brokers answer and that the topics exist.
pub fn check(kafka: &Kafka, topics: &[Arc<str>]) -> Result<(), NotReady> {
    kafka.check().map_err(|error| NotReady::Misconfigured(error.to_string()))?;
    if kafka.get("isolation.level").is_some_and(|level| !level.eq_ignore_ascii_case("read_committed")) {
        let text = "the worker would apply records of aborted transactions; remove the Kafka property `isolation.level`";
        return Err(NotReady::Misconfigured(text.to_owned()));
    }
    let client = lookup_client(kafka, None).map_err(NotReady::Misconfigured)?;
    for topic in topics {
        let deadline = Instant::now() + MISSING_TIMEOUT;
        while partitions(kafka, &client, topic).map_err(NotReady::Unavailable)?.is_none() {
            if Instant::now() >= deadline {
                return Err(NotReady::Misconfigured(missing(kafka, topic)));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    Ok(())
}

/// Returns whether the brokers answer, but refuse the login or one of these topics.
pub fn is_denied(kafka: &Kafka, topics: &[Arc<str>]) -> bool {
    let Ok(client) = lookup_client(kafka, None) else { return true };
    match attempt(&client, None, REJECTION_TIMEOUT) {
        Err(_) => true,
        Ok(Err(_)) => false,
        Ok(Ok(_)) => topics.iter().any(|topic| partitions(kafka, &client, topic) == Err(unauthorized(topic))),
    }
}

/// Fails if the configuration is invalid or the brokers reject it. Unreachable brokers are not an error.
pub fn check_login(kafka: &Kafka) -> Result<(), String> {
    let client = lookup_client(kafka, None)?;
    attempt(&client, None, REJECTION_TIMEOUT).map(drop)
}

/// Returns the cluster id and the partitioner.
pub(super) fn route(kafka: &Kafka) -> Result<String, String> {
    let client = lookup_client(kafka, None)?;
    let id = |timeout| client.client().fetch_cluster_id(timeout);
    // librdkafka returns no id on a timeout too. Only a response tells the two apart.
    if id(REJECTION_TIMEOUT).is_none()
        && let Err(cause) = answer(kafka, &client, None, REQUEST_TIMEOUT.saturating_sub(REJECTION_TIMEOUT))
    {
        return Err(format!("no broker answered at {}: {cause}", kafka.brokers()));
    }
    // `_random` concerns only records without a key.
    Ok(format!(
        "{}@{}",
        kafka.partitioner_name().trim_end_matches("_random"),
        id(REQUEST_TIMEOUT).unwrap_or_default()
    ))
}

/// Returns the names of all topics that the client may describe.
pub fn topic_names(kafka: &Kafka) -> Result<Vec<String>, NotReady> {
    let client = lookup_client(kafka, None).map_err(NotReady::Misconfigured)?;
    let metadata = fetch(kafka, &client, None).map_err(NotReady::Unavailable)?;
    Ok(metadata.topics().iter().map(|topic| topic.name().to_owned()).collect())
}

/// Creates a client. Pass a group only to read its offsets: the client then needs an ACL on it.
pub(super) fn lookup_client(kafka: &Kafka, group: Option<&str>) -> Result<LookupClient, String> {
    let mut config = kafka.consumer(group.unwrap_or_default());
    if group.is_none() {
        config.remove("group.id");
    }
    Client::new(kafka, &config, Diagnostics::default()).map_err(|error| error.to_string())
}

/// Fetches the metadata of one topic, or of all.
pub(super) fn fetch(kafka: &Kafka, client: &LookupClient, topic: Option<&str>) -> Result<Metadata, String> {
    if let Ok(metadata) = attempt(client, topic, REJECTION_TIMEOUT)? {
        return Ok(metadata);
    }
    attempt(client, topic, CONNECT_TIMEOUT.saturating_sub(REJECTION_TIMEOUT))?.map_err(|error| {
        let seconds = CONNECT_TIMEOUT.as_secs();
        if kafka.tokens().is_some_and(|tokens| tokens.is_pending()) {
            return format!("the token provider or command returned no OAuth token within {seconds} s");
        }
        let cause = cause(kafka, client, &error);
        // A client that has the cluster id has had an answer, and no longer uses the configured addresses.
        if client.client().fetch_cluster_id(Duration::ZERO).is_some() {
            return explained(kafka, topic.as_slice(), &[], format!("the brokers stopped answering ({cause})"));
        }
        format!(
            "no broker answered at {} within {seconds} s ({cause}); check the address, that Kafka is running, and that the \
             listener's protocol is {} (KAFKA_SECURITY_PROTOCOL)",
            kafka.brokers(),
            kafka.protocol()
        )
    })
}

/// Returns the metadata of one topic or of all, or why there was no answer within `timeout`.
pub(super) fn answer(
    kafka: &Kafka,
    client: &LookupClient,
    topic: Option<&str>,
    timeout: Duration,
) -> Result<Metadata, String> {
    attempt(client, topic, timeout)?.map_err(|error| cause(kafka, client, &error))
}

/// Returns the connection failure behind a request's error.
fn cause(kafka: &Kafka, client: &LookupClient, error: &KafkaError) -> String {
    let cause = client.context().cause().unwrap_or_else(|| error.to_string());
    format!("{cause}{}", protocol_hint(kafka, &cause))
}

/// Infers the listener's protocol from the point at which the broker closed the connection.
fn protocol_hint(kafka: &Kafka, cause: &str) -> &'static str {
    // The client notices the close in a read or in a write, whichever comes first.
    let closed =
        |state| (cause.contains("Disconnected") || cause.contains("Send failed")) && cause.contains(state);
    if closed("in state APIVERSION_QUERY") && !kafka.protocol().ends_with("SSL") {
        "; the listener may require TLS"
    } else if closed("in state UP") && kafka.mechanism().is_none() {
        "; the listener may require SASL"
    } else {
        ""
    }
}

/// Requests metadata until `timeout`, retrying after a disconnect. The outer error is a TLS or authentication failure.
fn attempt(
    client: &LookupClient,
    topic: Option<&str>,
    timeout: Duration,
) -> Result<KafkaResult<Metadata>, String> {
    let deadline = Instant::now() + timeout;
    loop {
        let result = client.fetch_metadata(topic, deadline.saturating_duration_since(Instant::now()));
        if result.is_ok() {
            return Ok(result);
        }
        drain_errors(client);
        if Instant::now() >= deadline {
            return client.context().rejection().map_or(Ok(result), Err);
        }
    }
}

/// Delivers a client's queued errors to its context, and returns any missing ACL among them.
pub(super) fn drain_errors(client: &LookupClient) -> Option<Denial> {
    let (deadline, mut denial) = (Instant::now() + Duration::from_secs(1), None);
    while Instant::now() < deadline
        && let Some(Err(error)) = client.poll(Duration::from_millis(100))
    {
        denial = error.rdkafka_error_code().and_then(Denial::of).or(denial);
    }
    denial
}

/// Returns the partitions of a topic, or `None` if it does not exist.
pub(super) fn partitions(
    kafka: &Kafka,
    client: &LookupClient,
    topic: &str,
) -> Result<Option<Vec<i32>>, String> {
    let metadata = fetch(kafka, client, Some(topic))?;
    let found = metadata.topics().iter().find(|found| found.name() == topic);
    match (found, found.and_then(MetadataTopic::error).map(RDKafkaErrorCode::from)) {
        (Some(found), None) if !found.partitions().is_empty() => {
            Ok(Some(found.partitions().iter().map(MetadataPartition::id).collect()))
        }
        (_, Some(RDKafkaErrorCode::TopicAuthorizationFailed)) => Err(unauthorized(topic)),
        (Some(_), Some(code)) if code != RDKafkaErrorCode::UnknownTopicOrPartition => {
            Err(format!("topic `{topic}` at {} is unavailable: {code}; retry later", kafka.brokers()))
        }
        _ => Ok(None),
    }
}

/// Returns the cluster id, or an empty string if the brokers have none, as with some Kafka-compatible services.
pub(super) fn cluster_id<C: ConsumerContext>(
    client: &BaseConsumer<C>,
    topic: Option<&str>,
) -> KafkaResult<String> {
    if let Some(id) = client.client().fetch_cluster_id(Duration::ZERO) {
        return Ok(id);
    }
    // librdkafka returns no id on a timeout too. Only a response tells the two apart.
    client.fetch_metadata(topic, REQUEST_TIMEOUT)?;
    Ok(client.client().fetch_cluster_id(REQUEST_TIMEOUT).unwrap_or_default())
}

pub(super) fn missing(kafka: &Kafka, topic: &str) -> String {
    format!("topic `{topic}` does not exist at {}: create it first", kafka.brokers())
}

pub(super) fn unauthorized(topic: &str) -> String {
    format!("not authorized to access topic `{topic}`: grant READ on it to consume, or WRITE to publish")
}
