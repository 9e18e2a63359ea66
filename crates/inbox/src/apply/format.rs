//! Applies a handler's `format` before its transaction opens, so that a slow schema registry holds no locks.

use super::call::{Cancel, cancelled};
use super::{Batch, Task};
use crate::failure::{CancelCause, Failure, FailureKind};
use handstamp_core::format::{Format, Registry, RegistryError};
use handstamp_core::message::Message;

/// Decodes a batch's messages. Returns `None` if they are to be used as they are.
pub(super) async fn decode_all(
    format: Option<Format>,
    messages: &[&Message],
    batch: &Batch,
    cancel: Cancel<'_>,
) -> Result<Option<Vec<Message>>, Failure> {
    let Some(format) = format.filter(|_| !matches!(batch.task, Task::ParkMalformed(_))) else {
        return Ok(None);
    };
    let decode = async {
        let mut decoded = Vec::with_capacity(messages.len());
        for message in messages {
            decoded.push(format.decode(message).await.map_err(failure)?);
        }
        Ok(Some(decoded))
    };
    tokio::select! {
        biased;
        decoded = decode => decoded,
        () = cancel => Err(cancelled()),
    }
}

/// Decodes one message outside a batch.
pub(super) async fn decode(format: Option<Format>, message: &Message) -> Result<Message, Failure> {
    match format {
        Some(format) => format.decode(message).await.map_err(failure),
        None => Ok(message.clone()),
    }
}

/// Decodes one message without I/O. Returns `None` if its schema is not cached.
pub(super) fn decode_offline(format: Option<Format>, message: &Message) -> Option<Message> {
    format.map_or_else(|| Some(message.clone()), |format| format.decode_offline(message))
}

/// Returns the name of a Protobuf message's type, if the environment configures a registry that knows it.
pub(super) async fn protobuf_name(message: &Message) -> Result<Option<String>, Failure> {
    let registry: Option<&dyn Registry> = cfg_select! {
        feature = "registry" => handstamp_avro::SchemaRegistry::global().ok(),
        _ => None,
    };
    let Some(registry) = registry else { return Ok(None) };
    message.protobuf_name(registry).await.map_err(failure)
}

/// An unavailable registry makes the message wait: it costs no attempt, and does not count as a database outage.
fn failure(error: RegistryError) -> Failure {
    match error {
        RegistryError::Configuration(_) => Failure::new(FailureKind::Configuration, error),
        _ => Failure::cancelled(CancelCause::RegistryOutage, error),
    }
}
