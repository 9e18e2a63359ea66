//! Publishes outbox events.

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use async_nats::{HeaderMap, HeaderName, Request, RequestErrorKind};
use futures_util::future::join_all;
use handstamp_core::batches::{Throttle, failed, needs_reconnect};
use handstamp_core::error::BoxError;
use handstamp_core::record::{EVENT_ID, NewEvent};
use handstamp_core::round::{KEY_HEADER, next_round};
use handstamp_core::sink::{RefusalScope, Sent, Sink};
use handstamp_core::source::SourceError;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use crate::api::{self, ApiError, PublishAck};
use crate::connection::Connection;
use crate::endpoint::NatsEndpoint;

const MESSAGE_ID: &str = "Nats-Msg-Id";
const MAX_IN_FLIGHT: usize = 256;
/// The server closes the connection if a protocol line exceeds 4 KiB.
const MAX_SUBJECT_BYTES: usize = 2048;

/// Publishes outbox events to NATS JetStream.
///
/// A record's topic is the subject, which a stream must capture. The sink sets `Nats-Msg-Id`, so the stream drops an
/// event that the relay repeats within the stream's `duplicate_window`.
pub struct NatsSink {
    endpoint: NatsEndpoint,
    connection: Option<Connection>,
    throttle: Throttle,
}

impl NatsSink {
    /// Creates a sink that connects when it first sends. `endpoint` is a URL or a [`NatsEndpoint`].
    pub fn new(endpoint: impl Into<NatsEndpoint>) -> Self {
        Self { endpoint: endpoint.into(), connection: None, throttle: Throttle::default() }
    }
}

impl Sink for NatsSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let started = Instant::now();
        let connection = match self.connection.take().filter(Connection::is_intact) {
            Some(connection) => connection,
            None => timeout_at(started + limit, Connection::open(&self.endpoint))
                .await
                .map_err(|_| SourceError::unavailable("NATS did not accept a connection in time"))??,
        };
        let mut results: Vec<_> = events.iter().map(|_| Sent::Pending).collect();
        let mut failed_subjects = HashSet::<&String>::new();
        loop {
            let mut round = next_round(events, &results, |_| true);
            round.retain(|&index| !failed_subjects.contains(&events[index].topic));
            round.truncate(MAX_IN_FLIGHT);
            let requests: Vec<_> = round
                .iter()
                .map(|&index| {
                    timeout_at(started + limit, publish(&connection, &self.throttle, events[index]))
                })
                .collect();
            for (&index, sent) in round.iter().zip(join_all(requests).await) {
                let sent = sent.unwrap_or_else(|_| Sent::Unknown("JetStream did not respond in time".into()));
                if matches!(sent, Sent::Unknown(_) | Sent::Refused { refused: RefusalScope::Topic, .. }) {
                    failed_subjects.insert(&events[index].topic);
                }
                results[index] = sent;
            }
            // A round that starts late would time out, and its events would be sent twice.
            if round.is_empty() || started.elapsed() >= limit / 2 || !connection.is_intact() {
                break;
            }
        }
        // The client keeps the state of an unanswered request for as long as its connection.
        if !results.iter().any(needs_reconnect) {
            self.connection = Some(connection);
        }
        Ok(results)
    }
}

async fn publish(connection: &Connection, throttle: &Throttle, event: &NewEvent) -> Sent {
    if let Err(error) = throttle.check(&event.topic) {
        return failed(&error);
    }
    let request = match encode(event) {
        Ok(request) => request,
        Err(error) => return Sent::Refused { error, refused: RefusalScope::Record },
    };
    let refused = |refused, error: String| Sent::Refused { error, refused };
    let response = match connection.client.send_request(event.topic.clone(), request).await {
        Ok(response) => response,
        Err(error) => {
            return match error.kind() {
                RequestErrorKind::MaxPayloadExceeded => {
                    refused(RefusalScope::Record, format!("{error}; raise the server's `max_payload`"))
                }
                RequestErrorKind::NoResponders => refused(
                    RefusalScope::Topic,
                    format!(
                        "no stream is available for subject `{}`; unless one is electing a leader, add it to a stream",
                        event.topic
                    ),
                ),
                // A permission error may concern another subject, so this event's fate is unknown too.
                _ => Sent::Unknown(connection.classify("to publish", &error).to_string()),
            };
        }
    };
    match api::parse::<PublishAck>(&response.payload) {
        Ok(Ok(ack)) if !ack.stream.is_empty() && ack.seq > 0 => Sent::Acknowledged,
        Ok(Err(error)) => {
            let text = format!("JetStream rejected the message: {error}");
            match (error.err_code, error.code) {
                (ApiError::ACCOUNT_FULL | ApiError::STORE_FAILED | ApiError::STREAM_SEALED, _) => {
                    refused(RefusalScope::Topic, text)
                }
                (_, 400) => refused(RefusalScope::Record, text),
                // The stream's buffer of incoming messages is full.
                (_, 429) => throttle.pause(&event.topic, Throttle::PAUSE, text),
                _ => Sent::Unknown(text),
            }
        }
        _ => {
            Sent::Unknown(format!("a subscriber that is not a stream responds on subject `{}`", event.topic))
        }
    }
}

/// Returns an event's request, or why NATS cannot carry it.
fn encode(event: &NewEvent) -> Result<Request, String> {
    check_subject(&event.topic)?;
    let id = message_id(event);
    let own = [
        (EVENT_ID, Some(event.event_id.as_bytes())),
        (KEY_HEADER, event.key.as_deref()),
        (MESSAGE_ID, Some(id.as_bytes())),
    ];
    let mut headers = HeaderMap::new();
    for (name, value) in &event.headers {
        append(&mut headers, name, value.unwrap_or_default())?;
    }
    for (name, value) in own {
        let Some(value) = value else { continue };
        if headers.get(name).is_some() {
            return Err(format!("the sink sets header `{name}`; remove it from the record"));
        }
        append(&mut headers, name.as_bytes(), value)?;
    }
    Ok(Request::new().headers(headers).payload(event.payload.clone().unwrap_or_default().into()))
}

fn check_subject(subject: &str) -> Result<(), String> {
    let is_literal = subject.split('.').all(|token| !matches!(token, "" | "*" | ">"))
        && !subject.contains(|character: char| character.is_whitespace() || character.is_control());
    // A message to one of these would be a command to the server.
    let is_reserved = subject.starts_with("$JS.") || subject.starts_with("$SYS.");
    if is_literal && !is_reserved && subject.len() <= MAX_SUBJECT_BYTES {
        return Ok(());
    }
    Err(format!(
        "invalid NATS subject; use up to {MAX_SUBJECT_BYTES} bytes without wildcards, spaces or empty tokens, outside `$JS` and `$SYS`"
    ))
}

fn append(headers: &mut HeaderMap, name: &[u8], value: &[u8]) -> Result<(), String> {
    let parsed = str::from_utf8(name)
        .ok()
        .filter(|name| !name.is_empty())
        .and_then(|name| name.parse::<HeaderName>().ok());
    // Receivers trim a value, so surrounding spaces would make two ids equal.
    let text = str::from_utf8(value).ok().filter(|text| !text.contains(['\r', '\n']) && text.trim() == *text);
    let (Some(parsed), Some(text)) = (parsed, text) else {
        return Err(format!(
            "NATS cannot carry header `{}`: it needs an ASCII name without `:`, and one line of text without surrounding \
             spaces; encode it, for example as base64",
            name.escape_ascii()
        ));
    };
    headers.append(parsed, text);
    Ok(())
}

/// A stream silently drops a repeated id on any of its subjects, so only an identical event may repeat it.
fn message_id(event: &NewEvent) -> String {
    let parts = [
        event.event_id.as_bytes(),
        event.topic.as_bytes(),
        event.key.as_deref().unwrap_or_default(),
        event.payload.as_deref().unwrap_or_default(),
        event.headers.as_encoded(),
    ];
    hex::encode(
        parts.iter().fold(Sha256::new(), |digest, part| digest.chain_update(Sha256::digest(part))).finalize(),
    )
}

impl fmt::Debug for NatsSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsSink").finish_non_exhaustive()
    }
}
