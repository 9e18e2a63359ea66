//! Events to publish.

use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::error::BoxError;
use crate::message::{Headers, Message};
use crate::tenant::TENANT;
#[cfg(feature = "otel")]
use crate::trace;

/// The header that carries an event's id.
pub const EVENT_ID: &str = "event_id";

/// The number of outbox shards.
const SHARDS: u8 = 64;

/// The destination of records without `via`.
#[doc(hidden)]
pub const KAFKA: &str = "kafka";

/// Text or bytes for a record or a job: any `Into<Vec<u8>>`, or a `&String`.
///
/// The compiler infers `M`, which only keeps the two implementations from overlapping.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is neither text nor bytes",
    label = "expected a string, bytes or a `Uuid`",
    note = "convert a number with `.to_string()`"
)]
pub trait RecordBytes<M> {
    /// Returns the bytes.
    fn into_record_bytes(self) -> Vec<u8>;
}

impl<T: Into<Vec<u8>>> RecordBytes<()> for T {
    fn into_record_bytes(self) -> Vec<u8> {
        self.into()
    }
}

impl RecordBytes<String> for &String {
    fn into_record_bytes(self) -> Vec<u8> {
        self.as_str().into()
    }
}

/// Returns the reason if `name` cannot name a destination.
#[doc(hidden)]
pub fn check_destination(name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && (1..=64).contains(&name.len()) {
        return Ok(());
    }
    Err(format!("invalid destination {name:?}: use 1 to 64 ASCII letters, digits, `-`, `_` or `.`"))
}

/// A record to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    destination: Option<String>,
    topic: String,
    key: Option<Vec<u8>>,
    payload: Option<Vec<u8>>,
    event_id: Option<String>,
    headers: Vec<(String, Vec<u8>)>,
    /// Whether it has taken its trace context, which may be none.
    has_trace: bool,
}

/// Why an event was not published.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The record is invalid and was not sent.
    #[error("an event for topic `{topic}` cannot be sent: {reason}")]
    #[non_exhaustive]
    Invalid {
        /// The topic.
        topic: String,
        /// Why the record is invalid.
        reason: String,
    },
    /// The broker did not acknowledge the event, but may have received it. Republish it with the same id so that
    /// consumers apply it once.
    #[error(
        "event {event_id} for topic `{topic}` was not acknowledged: {error}; publish it again under the same id"
    )]
    #[non_exhaustive]
    NotAcknowledged {
        /// The id to use when republishing.
        event_id: String,
        /// The topic.
        topic: String,
        /// The Kafka client's error.
        #[source]
        error: BoxError,
    },
}

impl PublishError {
    #[doc(hidden)]
    #[must_use]
    pub fn not_acknowledged(event: NewEvent, error: BoxError) -> Self {
        Self::NotAcknowledged { event_id: event.event_id, topic: event.topic, error }
    }
}

impl Record {
    /// Creates an empty record for `topic`.
    #[must_use]
    pub fn to(topic: impl Into<String>) -> Self {
        Self {
            destination: None,
            topic: topic.into(),
            key: None,
            payload: None,
            event_id: None,
            headers: Vec::new(),
            has_trace: false,
        }
    }

    /// Sends the record through the sink that `WorkerBuilder::publish_to` registers as `destination`, instead of Kafka.
    ///
    /// The event stays in the outbox until a worker with that sink runs. `Publisher` rejects such a record.
    #[must_use]
    pub fn via(mut self, destination: impl Into<String>) -> Self {
        self.destination = Some(destination.into());
        self
    }

    #[doc(hidden)]
    #[must_use]
    pub fn destination(&self) -> &str {
        self.destination.as_deref().unwrap_or(KAFKA)
    }

    /// Fails if the record is for a sink.
    #[doc(hidden)]
    pub fn require_kafka(self) -> Result<Self, PublishError> {
        let reason = match self.destination() {
            KAFKA => return Ok(self),
            other => {
                format!(
                    "`Publisher` sends only to Kafka; remove `via({other:?})`, or publish through the outbox"
                )
            }
        };
        Err(PublishError::Invalid { topic: self.topic, reason })
    }

    /// Sets the message key, typically an entity's id. Records with the same key stay in order.
    ///
    /// A `Uuid` becomes its 16 bytes, not its text. In SQL, pass `uuid_send(id)` to `handstamp.publish_bytes` for the same key.
    #[must_use]
    pub fn key<M>(mut self, key: impl RecordBytes<M>) -> Self {
        self.key = Some(key.into_record_bytes());
        self
    }

    /// Sets the raw payload.
    #[must_use]
    pub fn payload<M>(mut self, payload: impl RecordBytes<M>) -> Self {
        self.payload = Some(payload.into_record_bytes());
        self
    }

    /// Sets the payload to `value`, serialized as JSON.
    ///
    /// # Errors
    /// Fails if `value` cannot be serialized.
    pub fn json(self, value: &impl Serialize) -> Result<Self, serde_json::Error> {
        Ok(self.payload(serde_json::to_vec(value)?))
    }

    /// Sets the event's id, for republishing. By default, `Publisher` generates a version 7 UUID and `Inbox::publish`
    /// derives an id from the message's key.
    #[must_use]
    pub fn event_id(mut self, id: impl Into<String>) -> Self {
        self.event_id = Some(id.into());
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn header<M>(mut self, name: impl Into<String>, value: impl RecordBytes<M>) -> Self {
        self.headers.push((name.into(), value.into_record_bytes()));
        self
    }

    /// Sets its tenant, which is the header `tenant`. It replaces the tenant that it would inherit from a handler's message.
    #[must_use]
    pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
        self.headers.retain(|(name, _)| name != TENANT);
        self.header(TENANT, tenant.into())
    }

    /// Converts the record to an outbox event. Calls `id` if the record has no event id.
    ///
    /// # Errors
    /// Returns `PublishError::Invalid` if the id is empty, or the destination or a header name is not allowed.
    #[doc(hidden)]
    pub fn into_event(mut self, id: impl FnOnce() -> String) -> Result<NewEvent, PublishError> {
        if let Some(reason) = self.invalid_reason() {
            return Err(PublishError::Invalid { topic: self.topic, reason });
        }
        self.capture_trace();
        let Self { topic, key, payload, event_id, headers, .. } = self;
        let headers = headers
            .into_iter()
            .fold(Message::builder(), |message, (name, value)| message.header(name, value));
        let headers = headers.build().headers();
        Ok(NewEvent { event_id: event_id.unwrap_or_else(id), topic, key, payload, headers })
    }

    /// Adds the current trace context's headers, unless they are already set. Later calls add none.
    #[doc(hidden)]
    pub fn capture_trace(&mut self) {
        if self.has_trace {
            return;
        }
        #[cfg(feature = "otel")]
        for (name, value) in trace::headers() {
            if !self.headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(&name)) {
                self.headers.push((name, value));
            }
        }
        self.has_trace = true;
    }

    /// Returns the bytes of its key, payload and headers.
    #[doc(hidden)]
    #[must_use]
    pub fn content_size(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len());
        self.key.iter().chain(&self.payload).map(Vec::len).chain(headers).sum()
    }

    /// Returns why the record is invalid, if consumers would park it or the client would reject it.
    fn invalid_reason(&self) -> Option<String> {
        if let Err(reason) = check_destination(self.destination()) {
            return Some(reason);
        }
        if self.event_id.as_deref() == Some("") {
            return Some("its id is empty: omit it to generate one".to_owned());
        }
        let name = self
            .headers
            .iter()
            .map(|(name, _)| name)
            .find(|name| *name == EVENT_ID || name.contains('\0'))?;
        Some(match name.as_str() {
            EVENT_ID => format!("the header `{EVENT_ID}` is set by `Record::event_id`"),
            name => format!("the name of header {name:?} contains a NUL byte"),
        })
    }

    /// Returns the topic.
    #[doc(hidden)]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    #[doc(hidden)]
    pub fn has_event_id(&self) -> bool {
        self.event_id.is_some()
    }

    /// Adds the headers whose names it does not have yet.
    #[doc(hidden)]
    pub fn inherit(&mut self, headers: &[(&str, Vec<u8>)]) {
        let own = self.headers.len();
        for (name, value) in headers {
            if self.headers[..own].iter().all(|(given, _)| given != name) {
                self.headers.push(((*name).to_owned(), value.clone()));
            }
        }
    }
}

/// A validated event, ready to publish.
#[derive(Clone, Debug)]
pub struct NewEvent {
    /// The event's id. A sink sends it as the `event_id` header.
    pub event_id: String,
    /// The destination topic.
    pub topic: String,
    /// The message key. Events with the same key stay in order.
    pub key: Option<Vec<u8>>,
    /// The payload, or `None` for a tombstone.
    pub payload: Option<Vec<u8>>,
    /// The headers, excluding `event_id`.
    pub headers: Headers,
}

impl NewEvent {
    /// Returns the outbox shard. Events with the same topic and key share a shard, which preserves their order.
    #[doc(hidden)]
    #[must_use]
    pub fn shard(&self) -> i16 {
        let mut digest = Sha256::new();
        // NUL is a safe separator because topic names cannot contain it.
        digest.update(&self.topic);
        digest.update([0]);
        digest.update(self.key.as_deref().unwrap_or(self.event_id.as_bytes()));
        let digest: [u8; 32] = digest.finalize().into();
        i16::from(digest[0] % SHARDS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_records_are_rejected() {
        let invalid_reason = |record: Record| record.invalid_reason().unwrap_or_default();
        assert!(invalid_reason(Record::to("t").event_id("")).contains("empty"));
        assert!(invalid_reason(Record::to("t").header("event_id", "evt-1")).contains("Record::event_id"));
        assert!(invalid_reason(Record::to("t").header("a\0b", "")).contains("NUL"));
        assert_eq!(Record::to("t").event_id("evt-1").header("type", "deposit").invalid_reason(), None);
    }

    #[test]
    fn a_borrowed_string_gives_the_bytes_of_its_text() {
        let text = &String::from("a");
        assert_eq!(
            Record::to("t").key(text).header("h", text).payload(text),
            Record::to("t").key("a").header("h", [97]).payload(vec![97])
        );
    }

    #[test]
    fn events_are_sharded_by_key() {
        let event = |key: Option<&str>, event_id: &str| NewEvent {
            event_id: event_id.to_owned(),
            topic: "invoices".to_owned(),
            key: key.map(|key| key.as_bytes().to_vec()),
            payload: None,
            headers: Headers::from_encoded(bytes::Bytes::new()),
        };
        assert_eq!(event(Some("a"), "1").shard(), event(Some("a"), "2").shard());
        let shards: std::collections::BTreeSet<_> =
            (0..1_000).map(|number| event(None, &number.to_string()).shard()).collect();
        assert_eq!(shards.len(), usize::from(SHARDS));
    }
}
