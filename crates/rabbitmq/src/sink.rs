//! Publishes outbox events.

use std::fmt;
use std::time::Duration;

use handstamp_core::error::BoxError;
use handstamp_core::record::{EVENT_ID, NewEvent};
use handstamp_core::round::{KEY_HEADER, next_round};
use handstamp_core::sink::{RefusalScope, Sent, Sink};
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::{BasicProperties, Channel, Connection};
use tokio::time::{Instant, timeout_at};

use crate::confirms::{Confirms, message_id};
use crate::endpoint::{Endpoint, call, classify, reply_code, short};

const PERSISTENT: u8 = 2;
/// The broker closes the channel on an oversized message, so payloads above this size are published alone.
const LARGE_BYTES: usize = 512 << 10;
/// The most that is published before waiting for confirms. A timeout resends no more than this.
const WINDOW_EVENTS: usize = 500;
const WINDOW_BYTES: usize = 1 << 20;
/// An upper bound on a header frame's size without its header table.
const FRAME_OVERHEAD: usize = 512;
const BLOCKED: &str = "RabbitMQ is blocking publishers; clear its memory or disk alarm";
const TIMED_OUT: &str = "RabbitMQ did not confirm in time";

/// Publishes outbox events to RabbitMQ as persistent, mandatory messages, and waits for their confirms.
///
/// A record's topic is the routing key. On the default exchange, that is a queue's name.
pub struct RabbitMqSink {
    endpoint: Endpoint,
    exchange: String,
    connection: Option<Connection>,
    /// A channel without outstanding confirms. A send takes it, so a cancelled one cannot leave any behind.
    channel: Option<Channel>,
}

impl RabbitMqSink {
    /// Creates a sink for the default exchange. `url` is `amqp://user:password@host:port/vhost`, or `amqps://…` for TLS.
    pub fn new(url: impl Into<String>) -> Self {
        Self { endpoint: Endpoint::new(url.into()), exchange: String::new(), connection: None, channel: None }
    }

    /// Publishes to this existing exchange.
    #[must_use]
    pub fn exchange(mut self, name: impl Into<String>) -> Self {
        self.exchange = name.into();
        self
    }

    /// Trusts these PEM certificates in addition to the system's.
    #[must_use]
    pub fn ca_certificate(mut self, pem: impl Into<String>) -> Self {
        self.endpoint.ca = Some(pem.into());
        self
    }

    /// Sets the PEM certificate and key for mutual TLS.
    #[must_use]
    pub fn client_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.endpoint.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Takes the channel, reopening what is closed. Also returns the connection's `frame_max`.
    async fn take_channel(&mut self) -> Result<(Channel, usize), BoxError> {
        self.connection.take_if(|connection| !connection.status().connected());
        let connection = match &self.connection {
            Some(connection) => connection,
            None => self.connection.insert(self.endpoint.connect("outbox", None).await?),
        };
        let frame_max = connection.configuration().frame_max() as usize;
        if let Some(channel) = self.channel.take().filter(|channel| channel.status().connected()) {
            return Ok((channel, frame_max));
        }
        let channel = call(connection.create_channel()).await?;
        call(channel.confirm_select(ConfirmSelectOptions::default())).await?;
        Ok((channel, frame_max))
    }

    /// Returns whether the broker has stopped reading the connection because of an alarm. It would not read a request to
    /// close it either, so replacing the connection would leak it.
    fn is_blocked(&self) -> bool {
        self.connection
            .as_ref()
            .map(Connection::status)
            .is_some_and(|status| status.connected() && status.blocked())
    }

    /// Publishes events together. Those that stay pending shared a channel that the broker closed, and must go alone.
    async fn send_window(&mut self, events: &[&NewEvent], deadline: Instant) -> Result<Vec<Sent>, BoxError> {
        let exchange = short("exchange name", &self.exchange)?;
        if self.is_blocked() {
            return Err(BLOCKED.into());
        }
        let opened =
            timeout_at(deadline, self.take_channel()).await.unwrap_or_else(|_| Err(TIMED_OUT.into()));
        if opened.is_err() && !self.is_blocked() {
            // Flow control for one queue stalls the whole connection.
            self.connection = None;
        }
        let (channel, frame_max) = opened?;
        let mut confirms = Confirms::default();
        let publishing = async {
            let options = BasicPublishOptions { mandatory: true, immediate: false };
            for event in events {
                let payload = event.payload.as_deref().unwrap_or_default();
                match encode(event, frame_max) {
                    Ok((route, properties)) => confirms.expect(
                        channel.basic_publish(exchange.clone(), route, options, payload, properties).await?,
                    ),
                    Err(error) => confirms.refuse(error),
                }
            }
            confirms.wait().await
        };
        let published = timeout_at(deadline, publishing).await;
        if matches!(published, Ok(Ok(()))) {
            self.channel = Some(channel);
        }
        let unconfirmed = || match &published {
            Ok(Err(_)) if events.len() > 1 => Sent::Pending,
            Ok(Err(error)) if error.is_amqp_soft_error() => {
                let refused =
                    if reply_code(error) == Some(406) { RefusalScope::Record } else { RefusalScope::Topic };
                Sent::Refused { error: classify(error).to_string(), refused }
            }
            Ok(Err(error)) => Sent::Unknown(classify(error).to_string()),
            _ => Sent::Unknown(if self.is_blocked() { BLOCKED } else { TIMED_OUT }.into()),
        };
        Ok(confirms.into_results(events).into_iter().map(|sent| sent.unwrap_or_else(unconfirmed)).collect())
    }
}

impl Sink for RabbitMqSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let started = Instant::now();
        let mut results: Vec<_> = events.iter().map(|_| Sent::Pending).collect();
        let mut isolating = false;
        // A window that starts late would time out, and its events would be sent twice.
        while started.elapsed() < limit / 2 {
            let mut window = next_round(events, &results, |_| true);
            let sizes = window.iter().map(|&index| events[index].payload.as_ref().map_or(0, Vec::len));
            let length = if isolating { 1 } else { window_length(sizes) };
            window.truncate(length);
            if window.is_empty() {
                break;
            }
            let batch: Vec<_> = window.iter().map(|&index| events[index]).collect();
            let sent = self.send_window(&batch, started + limit).await;
            let sent =
                sent.unwrap_or_else(|error| batch.iter().map(|_| Sent::Unknown(error.to_string())).collect());
            isolating |= sent.iter().any(|sent| matches!(sent, Sent::Pending));
            let has_failed = sent.iter().any(|sent| matches!(sent, Sent::Unknown(_)));
            for (index, sent) in window.into_iter().zip(sent) {
                results[index] = sent;
            }
            if has_failed {
                break;
            }
        }
        Ok(results)
    }
}

/// Returns how many of the payloads of these sizes to publish together.
fn window_length(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fitting = sizes.take(WINDOW_EVENTS).take_while(|&size| {
        bytes += size;
        size <= LARGE_BYTES && bytes <= WINDOW_BYTES
    });
    fitting.count().max(1)
}

/// Returns an event's routing key and properties, or why AMQP cannot carry it.
fn encode(event: &NewEvent, frame_max: usize) -> Result<(ShortString, BasicProperties), String> {
    let id = (EVENT_ID.as_bytes(), Some(event.event_id.as_bytes()));
    let key = event.key.as_deref().map(|key| (KEY_HEADER.as_bytes(), Some(key)));
    let (mut table, mut bytes) = (FieldTable::default(), FRAME_OVERHEAD);
    for (name, value) in event.headers.iter().chain([id]).chain(key) {
        let name = short("header name", &String::from_utf8_lossy(name))?;
        if table.contains_key(name.as_str()) {
            return Err(format!("RabbitMQ allows header `{name}` only once"));
        }
        // One byte for the name's length, one for the type, four for the value's length.
        bytes += 6 + name.len() + value.map_or(0, <[u8]>::len);
        table.insert(name, value.map_or(AMQPValue::Void, |value| AMQPValue::LongString(value.into())));
    }
    if bytes > frame_max {
        return Err(format!("the headers exceed RabbitMQ's `frame_max` of {frame_max} bytes"));
    }
    let mut properties = BasicProperties::default().with_delivery_mode(PERSISTENT).with_headers(table);
    if let Some(id) = message_id(event) {
        properties = properties.with_message_id(id);
    }
    Ok((short("routing key", &event.topic)?, properties))
}

impl fmt::Debug for RabbitMqSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RabbitMqSink")
            .field("endpoint", &self.endpoint)
            .field("exchange", &self.exchange)
            .finish_non_exhaustive()
    }
}
