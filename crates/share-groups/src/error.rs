//! Separates the client's errors that an operator must fix from those that pass.

use handstamp_core::source::SourceError;
use krafka::error::ErrorCode;
use krafka::{KrafkaError, ProtocolErrorKind};

const UPGRADE: &str = "this source needs Kafka 4.2 or newer, with the feature share.version enabled";

/// Converts an error code in a response.
pub(crate) fn check(code: ErrorCode, message: Option<&str>) -> Result<(), KrafkaError> {
    if code.is_ok() { Ok(()) } else { Err(KrafkaError::broker(code, message.unwrap_or("no details"))) }
}

/// Returns the broker's error code, if the broker answered.
pub(crate) fn code(error: &KrafkaError) -> Option<ErrorCode> {
    match error {
        KrafkaError::Broker { code, .. } => Some(*code),
        _ => None,
    }
}

/// Returns the error for a response that lacks the requested entry.
pub(crate) fn unanswered(subject: &str) -> KrafkaError {
    KrafkaError::protocol_kind(ProtocolErrorKind::Malformed, format!("the broker's response omits {subject}"))
}

/// Returns what the operator must do, or `None` if a retry can succeed.
pub(crate) fn remedy(error: &KrafkaError) -> Option<&'static str> {
    let credentials = "check KAFKA_SECURITY_PROTOCOL and the KAFKA_SASL_* and KAFKA_SSL_* settings";
    match error {
        KrafkaError::Auth { .. } => Some(credentials),
        KrafkaError::Config { .. } => Some("check the Kafka configuration"),
        KrafkaError::UnknownTopic { .. } => Some("create the topic"),
        KrafkaError::Protocol { kind: ProtocolErrorKind::UnknownApiVersion, .. } => Some(UPGRADE),
        _ => match code(error)? {
            ErrorCode::SaslAuthenticationFailed => Some(credentials),
            ErrorCode::UnsupportedVersion => Some(UPGRADE),
            ErrorCode::UnknownTopicOrPartition => Some("create the topic"),
            ErrorCode::TopicAuthorizationFailed => Some("grant Read and DescribeConfigs on the topic"),
            ErrorCode::GroupAuthorizationFailed => Some("grant Read and DescribeConfigs on the group"),
            ErrorCode::GroupMaxSizeReached => Some("raise group.share.max.size, or run fewer workers"),
            ErrorCode::GroupIdNotFound | ErrorCode::InvalidGroupId => {
                Some("pass `ShareGroup::group` an id that no consumer group uses")
            }
            _ => None,
        },
    }
}

pub(crate) fn classify(error: KrafkaError) -> SourceError {
    match remedy(&error) {
        Some(remedy) => SourceError::Misconfigured(format!("{error}; {remedy}")),
        None => SourceError::unavailable(error),
    }
}
