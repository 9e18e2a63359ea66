//! Classifies the broker's AMQP errors.

use std::fmt;

use fe2o3_amqp::link::{LinkStateError, ReceiverAttachError, RecvError, SenderAttachError};
use fe2o3_amqp::types::definitions::{AmqpError, Error, ErrorCondition};
use handstamp_core::source::SourceError;

pub(crate) const TIMEOUT: &str = "com.microsoft:timeout";
pub(crate) const ENTITY_DISABLED: &str = "com.microsoft:entity-disabled";

pub(crate) const CHECK_CREDENTIALS: &str =
    "check the credentials, and grant the Listen right or the role Azure Service Bus Data Receiver";
pub(crate) const CHECK_ENTITY: &str = "check the name of the queue or subscription, or create it";

/// The cause of a [`SourceError`] with which Service Bus asks for a pause.
#[derive(Debug)]
pub(crate) struct Busy(pub String);

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Busy {}

pub(crate) fn is_throttled(error: &SourceError) -> bool {
    matches!(error, SourceError::Unavailable(cause) if cause.is::<Busy>())
}

pub(crate) fn is(error: &Error, condition: &str) -> bool {
    matches!(&error.condition, ErrorCondition::Custom(symbol) if symbol.as_str() == condition)
}

pub(crate) fn is_lock_lost(error: &Error) -> bool {
    is(error, "com.microsoft:message-lock-lost") || is(error, "com.microsoft:session-lock-lost")
}

/// Returns whether a receiver was refused because no session is free.
pub(crate) fn has_no_session(error: &Error) -> bool {
    is(error, TIMEOUT) || is(error, "com.microsoft:session-cannot-be-locked")
}

/// Returns whether the same request can succeed on the same connection after a pause.
pub(crate) fn is_busy(error: &Error) -> bool {
    is(error, "com.microsoft:server-busy") || is(error, "com.microsoft:operation-cancelled")
}

/// Returns whether a receiver was refused because it did not ask for a session. No condition is specific to that.
pub(crate) fn requires_session(error: &Error) -> bool {
    matches!(error.condition, ErrorCondition::AmqpError(AmqpError::NotAllowed))
        && error.description.as_ref().is_some_and(|text| text.to_lowercase().contains("session"))
}

/// Returns the error with which the broker detached a link.
pub(crate) fn detach_cause(error: &RecvError) -> Option<&Error> {
    match error {
        RecvError::LinkStateError(
            LinkStateError::RemoteClosedWithError(error) | LinkStateError::RemoteDetachedWithError(error),
        ) => Some(error),
        _ => None,
    }
}

pub(crate) fn from_broker(error: &Error) -> SourceError {
    let text = format!("{:?}: {}", error.condition, error.description.as_deref().unwrap_or_default());
    let remedy = match &error.condition {
        ErrorCondition::AmqpError(AmqpError::NotFound) => CHECK_ENTITY,
        ErrorCondition::AmqpError(AmqpError::UnauthorizedAccess) => CHECK_CREDENTIALS,
        ErrorCondition::AmqpError(AmqpError::NotAllowed) => {
            "read a queue or subscription that does not forward its messages"
        }
        _ if is(error, ENTITY_DISABLED) => "enable the queue or subscription",
        _ if is_busy(error) => return SourceError::unavailable(Busy(text)),
        _ => return SourceError::unavailable(text),
    };
    SourceError::Misconfigured(format!("{text}; {remedy}"))
}

pub(crate) fn from_receiver(error: ReceiverAttachError) -> SourceError {
    match error {
        ReceiverAttachError::RemoteClosedWithError(error) => from_broker(&error),
        other => SourceError::unavailable(other),
    }
}

pub(crate) fn from_sender(error: SenderAttachError) -> SourceError {
    match error {
        SenderAttachError::RemoteClosedWithError(error) => from_broker(&error),
        other => SourceError::unavailable(other),
    }
}
