use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::FutureRecord;

use super::producer::Producer;
use super::{Kafka, KafkaConfigError};
use handstamp_core::message::Headers;
pub use handstamp_core::sink::RefusalScope;

/// Kafka's maximum length for a topic name.
pub(super) const MAX_TOPIC_LENGTH: usize = 249;

/// Forwards dead letters to `<topic>.dlq` for operators and external tools. The database keeps the original, and a copy
/// may be sent more than once.
pub struct DlqForwarder {
    producer: Producer,
}

/// A dead letter's original record, and the headers to add to it.
pub struct DlqRecord<'a> {
    pub topic: &'a str,
    pub key: Option<&'a [u8]>,
    pub payload: Option<&'a [u8]>,
    pub headers: &'a Headers,
    pub added: &'a [(&'static str, String)],
}

/// Why a record could not be sent.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("topic `{0}` does not exist: create it")]
    NoTopic(String),
    #[error("the record is too large for topic `{0}`: raise its max.message.bytes")]
    TooLarge(String),
    #[error("topic name `{0}` is longer than the {MAX_TOPIC_LENGTH} characters that Kafka allows")]
    NameTooLong(String),
    #[error("not authorized to write to topic `{0}`: grant WRITE on it")]
    NotAllowed(String),
    #[error("topic `{topic}` rejected the record: {code}")]
    Invalid { topic: String, code: RDKafkaErrorCode },
    #[error("{0}")]
    Kafka(#[from] KafkaError),
}

impl SendError {
    /// Returns the scope of a refusal, or `None` for a client or connection error that would affect every record.
    pub fn refused(&self) -> Option<RefusalScope> {
        match self {
            Self::TooLarge(_) | Self::Invalid { .. } => Some(RefusalScope::Record),
            Self::NoTopic(_) | Self::NameTooLong(_) | Self::NotAllowed(_) => Some(RefusalScope::Topic),
            Self::Kafka(_) => None,
        }
    }

    pub(super) fn of(error: KafkaError, topic: String) -> Self {
        use RDKafkaErrorCode::{
            InvalidRecord, InvalidTopic, MessageBatchTooLarge, MessageSizeTooLarge, PolicyViolation,
            TopicAuthorizationFailed, UnknownTopic, UnknownTopicOrPartition,
        };
        match error.rdkafka_error_code() {
            Some(UnknownTopicOrPartition | UnknownTopic) => Self::NoTopic(topic),
            Some(MessageSizeTooLarge | MessageBatchTooLarge) => Self::TooLarge(topic),
            Some(TopicAuthorizationFailed) => Self::NotAllowed(topic),
            Some(code @ (InvalidTopic | InvalidRecord | PolicyViolation)) => Self::Invalid { topic, code },
            _ => error.into(),
        }
    }
}

/// Returns the producer configuration for outbox events and dead-letter copies.
pub(super) fn config(kafka: &Kafka) -> ClientConfig {
    let mut config = kafka.producer();
    // The topic decides how large a record may be. This stays below a broker's default `socket.request.max.bytes`.
    if kafka.get("message.max.bytes").is_none() {
        config.set("message.max.bytes", "100000000");
    }
    // The default wait for a missing topic is so long that it blocks other records, which then time out with no useful
    // error.
    config.set("topic.metadata.propagation.max.ms", "1000");
    config
}

/// Returns the name of a topic's dead-letter topic.
pub fn dlq_topic(topic: &str) -> Result<String, SendError> {
    let name = format!("{topic}.dlq");
    if name.len() > MAX_TOPIC_LENGTH { Err(SendError::NameTooLong(name)) } else { Ok(name) }
}

impl DlqForwarder {
    pub fn new(kafka: &Kafka) -> Result<Self, KafkaConfigError> {
        Ok(Self { producer: Producer::new(kafka, &config(kafka))? })
    }

    pub async fn copy(&self, copy: &DlqRecord<'_>) -> Result<(), SendError> {
        let topic = dlq_topic(copy.topic)?;
        let mut headers = OwnedHeaders::new();
        for (name, value) in copy.headers {
            let name = header_name(name);
            // The record may itself be a copy. Drop its old diagnostic headers so that they do not accumulate.
            if copy.added.iter().any(|(added, _)| *added == name) {
                continue;
            }
            headers = headers.insert(Header { key: &name, value });
        }
        for (name, value) in copy.added {
            headers = headers.insert(Header { key: name, value: Some(value.as_bytes()) });
        }
        let mut record: FutureRecord<'_, [u8], [u8]> = FutureRecord::to(&topic).headers(headers);
        record.key = copy.key;
        record.payload = copy.payload;
        self.producer.send(record).await.map_err(|(error, _)| SendError::of(error, topic))?;
        Ok(())
    }
}

/// Escapes a header name unless it is UTF-8 without NUL, as rdkafka requires. The database keeps the original.
pub(super) fn header_name(name: &[u8]) -> std::borrow::Cow<'_, str> {
    match std::str::from_utf8(name) {
        Ok(name) if !name.contains('\0') => name.into(),
        _ => name.escape_ascii().to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: RDKafkaErrorCode) -> Option<RefusalScope> {
        SendError::of(KafkaError::MessageProduction(code), "t.dlq".to_owned()).refused()
    }

    #[test]
    fn c27_a_refusal_is_scoped_to_its_record_or_topic() {
        use RDKafkaErrorCode as Code;
        for code in [Code::MessageSizeTooLarge, Code::InvalidRecord, Code::PolicyViolation] {
            assert_eq!(refused(code), Some(RefusalScope::Record), "{code:?}");
        }
        for code in [Code::UnknownTopic, Code::UnknownTopicOrPartition, Code::TopicAuthorizationFailed] {
            assert_eq!(refused(code), Some(RefusalScope::Topic), "{code:?}");
        }
        for code in [Code::BrokerTransportFailure, Code::MessageTimedOut, Code::QueueFull] {
            assert_eq!(refused(code), None, "{code:?}");
        }
    }

    #[test]
    fn c27_an_overlong_topic_name_fails_before_sending() {
        assert_eq!(dlq_topic(&"t".repeat(245)).ok(), Some(format!("{}.dlq", "t".repeat(245))));
        assert_eq!(dlq_topic(&"t".repeat(246)).unwrap_err().refused(), Some(RefusalScope::Topic));
    }
}
