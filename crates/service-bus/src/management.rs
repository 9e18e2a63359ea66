//! Renews locks, completes messages and peeks, through an entity's management node.
//!
//! See <https://learn.microsoft.com/azure/service-bus-messaging/service-bus-amqp-request-response>.

use fe2o3_amqp::types::primitives::{Uuid, Value};
use handstamp_core::source::SourceError;

use crate::client::Client;
use crate::encoding::{self, AmqpMessage};
use crate::node::Response;
use crate::receipt::LinkHandle;

const LOCK_LOST: i32 = 410;
const NO_MESSAGES: i32 = 204;
const MESSAGE_NOT_FOUND: &str = "com.microsoft:message-not-found";
/// The statuses of an invalid argument and an exceeded quota. How many locks Azure accepts in one request is unknown.
const MAYBE_TOO_MANY: [i32; 2] = [400, 403];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockOperation {
    Renew,
    Complete,
}

/// Renews or completes messages of one link and partition. Returns false if any of their locks is lost, or if
/// a request for fewer may succeed.
pub(crate) async fn update_locks(
    client: &Client,
    operation: LockOperation,
    link: &LinkHandle,
    tokens: Vec<Uuid>,
) -> Result<bool, SourceError> {
    let has_several = tokens.len() > 1;
    let mut fields = vec![("lock-tokens", Value::Array(tokens.into_iter().map(Value::Uuid).collect()))];
    let operation = match operation {
        LockOperation::Renew => "com.microsoft:renew-lock",
        LockOperation::Complete => {
            fields.push(("disposition-status", Value::from("completed")));
            "com.microsoft:update-disposition"
        }
    };
    let response = request(client, operation, Some(link), fields).await?;
    if has_several && MAYBE_TOO_MANY.contains(&response.status) { Ok(false) } else { has_lock(response) }
}

/// Returns false if the lock is lost.
pub(crate) async fn renew_session_lock(client: &Client, link: &LinkHandle) -> Result<bool, SourceError> {
    has_lock(request(client, "com.microsoft:renew-session-lock", Some(link), Vec::new()).await?)
}

/// Checks that the broker answers, and still lets this connection use the entity.
pub(crate) async fn probe(client: &Client) -> Result<(), SourceError> {
    match request_peek(client).await?.into_body() {
        Err(error @ SourceError::Misconfigured(_)) => Err(error),
        _ => Ok(()),
    }
}

/// Returns the header and annotations of the first message, even if it is locked.
pub(crate) async fn peek(client: &Client) -> Result<Option<AmqpMessage>, SourceError> {
    let response = request_peek(client).await?;
    if response.status == NO_MESSAGES {
        return Ok(None);
    }
    let body = response.into_body()?;
    let malformed = || SourceError::unavailable("Service Bus sent a malformed response to a peek");
    let Some(Value::List(messages)) = field(&body, "messages") else { return Err(malformed()) };
    let Some(first) = messages.first() else { return Ok(None) };
    let Some(Value::Binary(bytes)) = field(first, "message") else { return Err(malformed()) };
    Ok(Some(encoding::split_envelope(bytes).0))
}

async fn request_peek(client: &Client) -> Result<Response, SourceError> {
    let fields = vec![("from-sequence-number", Value::Long(0)), ("message-count", Value::Int(1))];
    let mut response = request(client, "com.microsoft:peek-message", None, fields).await?;
    // Microsoft's .NET SDK also takes this 404 for an empty entity, not a missing one.
    if response.condition == MESSAGE_NOT_FOUND {
        response.status = NO_MESSAGES;
    }
    Ok(response)
}

async fn request(
    client: &Client,
    operation: &str,
    link: Option<&LinkHandle>,
    mut fields: Vec<(&str, Value)>,
) -> Result<Response, SourceError> {
    let mut properties = vec![("operation", operation)];
    properties.extend(link.map(|link| ("associated-link-name", link.name.as_str())));
    fields.extend(link.and_then(|link| link.session_id.as_deref()).map(|id| ("session-id", Value::from(id))));
    let body = Value::Map(fields.into_iter().map(|(name, value)| (Value::from(name), value)).collect());
    client.management.request(client, &properties, body).await
}

fn has_lock(response: Response) -> Result<bool, SourceError> {
    if response.status == LOCK_LOST { Ok(false) } else { response.into_body().map(|_| true) }
}

fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(map) = map else { return None };
    map.get(&Value::from(name))
}
