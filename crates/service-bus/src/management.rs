//! Renews locks and peeks, through an entity's management node.
//!
//! See <https://learn.microsoft.com/azure/service-bus-messaging/service-bus-amqp-request-response>.

use std::time::Duration;

use fe2o3_amqp::types::primitives::{Uuid, Value};
use handstamp_core::source::{Settled, SourceError};
use tokio::time::Instant;

use crate::client::Client;
use crate::encoding::{self, AmqpMessage};
use crate::node::Response;

const MAX_TOKENS_PER_REQUEST: usize = 100;
/// Ends the search for lost locks in time to report its results before the worker's timeout.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_LOST: i32 = 410;
const NO_MESSAGES: i32 = 204;

/// Renews the locks of messages that arrived on the link `link`. Returns one result per token.
pub(crate) async fn renew_locks(client: &Client, link: &str, tokens: &[Uuid]) -> Vec<Settled> {
    let deadline = Instant::now() + RENEWAL_TIMEOUT;
    let mut results = Vec::with_capacity(tokens.len());
    let mut pending: Vec<&[Uuid]> = tokens.chunks(MAX_TOKENS_PER_REQUEST).rev().collect();
    let mut failure = "timed out renewing locks".to_owned();
    while Instant::now() < deadline
        && let Some(chunk) = pending.pop()
    {
        let array = Value::Array(chunk.iter().cloned().map(Value::Uuid).collect());
        let response =
            request(client, "com.microsoft:renew-lock", Some(link), vec![("lock-tokens", array)]).await;
        match response.and_then(is_renewed) {
            Ok(true) => results.extend(chunk.iter().map(|_| Settled::Done)),
            Ok(false) if chunk.len() == 1 => results.push(Settled::Expired),
            // One lost lock fails the whole request, and the response does not say which.
            Ok(false) => {
                let (first, second) = chunk.split_at(chunk.len() / 2);
                pending.extend([second, first]);
            }
            Err(error) => {
                failure = error.to_string();
                break;
            }
        }
    }
    results.resize_with(tokens.len(), || Settled::Failed(SourceError::unavailable(failure.clone())));
    results
}

/// Renews a session's lock. Returns false if it is lost.
pub(crate) async fn renew_session_lock(
    client: &Client,
    link: &str,
    session_id: &str,
) -> Result<bool, SourceError> {
    let fields = vec![("session-id", Value::from(session_id))];
    is_renewed(request(client, "com.microsoft:renew-session-lock", Some(link), fields).await?)
}

/// Returns the header and annotations of the first message from this sequence number on, even if it is locked.
pub(crate) async fn peek(client: &Client, from: i64) -> Result<Option<AmqpMessage>, SourceError> {
    let fields = vec![("from-sequence-number", Value::Long(from)), ("message-count", Value::Int(1))];
    let response = request(client, "com.microsoft:peek-message", None, fields).await?;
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

async fn request(
    client: &Client,
    operation: &str,
    link: Option<&str>,
    fields: Vec<(&str, Value)>,
) -> Result<Response, SourceError> {
    let mut properties = vec![("operation", operation)];
    properties.extend(link.map(|link| ("associated-link-name", link)));
    let body = Value::Map(fields.into_iter().map(|(name, value)| (Value::from(name), value)).collect());
    client.management.request(client, &properties, body).await
}

fn is_renewed(response: Response) -> Result<bool, SourceError> {
    if response.status == LOCK_LOST { Ok(false) } else { response.into_body().map(|_| true) }
}

fn field<'a>(map: &'a Value, name: &str) -> Option<&'a Value> {
    let Value::Map(map) = map else { return None };
    map.get(&Value::from(name))
}
