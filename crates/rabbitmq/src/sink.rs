//! Publishes outbox events.

use std::collections::HashSet;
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

use crate::endpoint::{Endpoint, call, classify, reply_code, short};

const PERSISTENT: u8 = 2;
/// The broker closes the channel on an oversized message, so payloads above this size are published alone.
const LARGE_BYTES: usize = 512 << 10;
/// An upper bound on a header frame's size without its header table.
const FRAME_OVERHEAD: usize = 512;

/// Publishes outbox events to RabbitMQ as persistent, mandatory messages, and waits for their confirms.
///
/// A record's topic is the routing key. On the default exchange, that is a queue's name.
pub struct RabbitMqSink {
    endpoint: Endpoint,
    exchange: String,
    link: Option<Link>,
}

struct Link {
    connection: Connection,
    channel: Channel,
}

impl RabbitMqSink {
    /// Creates a sink for the default exchange. `url` is `amqp://user:password@host:port/vhost`, or `amqps://…` for TLS.
    pub fn new(url: impl Into<String>) -> Self {
        Self { endpoint: Endpoint::new(url.into()), exchange: String::new(), link: None }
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

    /// Takes the link, reopening what the broker has closed. A cancelled send drops it with its unread confirms.
    async fn take_link(&mut self) -> Result<Link, BoxError> {
        let connection = match self.link.take() {
            Some(link) if link.channel.status().connected() => return Ok(link),
            Some(link) if link.connection.status().connected() => link.connection,
            _ => self.endpoint.connect("outbox").await?,
        };
        let channel = call(connection.create_channel()).await?;
        call(channel.confirm_select(ConfirmSelectOptions::default())).await?;
        Ok(Link { connection, channel })
    }

    /// Returns one result per event, or `None` if the broker closed the channel because of one of several.
    async fn send_round(&mut self, events: &[&NewEvent]) -> Result<Option<Vec<Sent>>, BoxError> {
        let exchange = short("exchange name", &self.exchange)?;
        let link = self.take_link().await?;
        let published = link.publish(&exchange, events).await;
        self.link = Some(link);
        match published {
            Ok(results) => Ok(Some(results)),
            Err(_) if events.len() > 1 => Ok(None),
            Err(error) if error.is_amqp_soft_error() => {
                let refused =
                    if reply_code(&error) == Some(406) { RefusalScope::Record } else { RefusalScope::Topic };
                Ok(Some(vec![Sent::Refused { error: classify(&error).to_string(), refused }]))
            }
            Err(error) => Err(classify(&error).into()),
        }
    }
}

impl Sink for RabbitMqSink {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let started = Instant::now();
        let mut results: Vec<_> = events.iter().map(|_| Sent::Pending).collect();
        let mut isolating = false;
        // A round that starts late would time out, and its events would be sent twice.
        while started.elapsed() < limit / 2 {
            let mut round = next_round(events, &results, |_| true);
            let is_alone = |&index: &usize| {
                isolating || events[index].payload.as_ref().is_some_and(|payload| payload.len() > LARGE_BYTES)
            };
            if let Some(position) = round.iter().position(is_alone) {
                round.truncate(position.max(1));
            }
            if round.is_empty() {
                break;
            }
            let batch: Vec<_> = round.iter().map(|&index| events[index]).collect();
            let sent = timeout_at(started + limit, self.send_round(&batch)).await;
            match sent.unwrap_or_else(|_| {
                Err("RabbitMQ did not confirm in time; check its memory and disk alarms".into())
            }) {
                Ok(Some(sent)) => round.into_iter().zip(sent).for_each(|(index, sent)| results[index] = sent),
                Ok(None) => isolating = true,
                Err(error) => {
                    for index in round {
                        results[index] = Sent::Unknown(error.to_string());
                    }
                    break;
                }
            }
        }
        Ok(results)
    }
}

impl Link {
    async fn publish(&self, exchange: &ShortString, events: &[&NewEvent]) -> lapin::Result<Vec<Sent>> {
        let frame_max = self.connection.configuration().frame_max() as usize;
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        let mut confirms = Vec::new();
        for event in events {
            let payload = event.payload.as_deref().unwrap_or_default();
            confirms.push(match encode(event, frame_max) {
                Ok((route, properties)) => Ok(self
                    .channel
                    .basic_publish(exchange.clone(), route, options, payload, properties)
                    .await?),
                Err(error) => Err(error),
            });
        }
        let (mut results, mut unroutable) = (Vec::new(), HashSet::new());
        for confirm in confirms {
            let confirmation = match confirm {
                Ok(confirm) => confirm.await?,
                Err(error) => {
                    results.push(Sent::Refused { error, refused: RefusalScope::Record });
                    continue;
                }
            };
            results.push(if confirmation.is_ack() {
                Sent::Acknowledged
            } else {
                let error =
                    "RabbitMQ rejected the message; check whether the queue is full or unavailable".into();
                Sent::Refused { error, refused: RefusalScope::Topic }
            });
            // lapin attaches a returned message to whichever confirm arrives next, so match it by content.
            if let Some(returned) = confirmation.take_message() {
                let id = returned.delivery.properties.message_id().as_ref().map(ToString::to_string);
                unroutable.insert((returned.delivery.routing_key.to_string(), id));
            }
        }
        for (event, result) in events.iter().zip(&mut results) {
            if unroutable.contains(&(event.topic.clone(), message_id(event).map(String::from))) {
                let error =
                    format!("RabbitMQ has no queue for routing key `{}`; declare or bind one", event.topic);
                *result = Sent::Refused { error, refused: RefusalScope::Topic };
            }
        }
        Ok(results)
    }
}

/// Returns the event's id if it fits the property. The `event_id` header always has it.
fn message_id(event: &NewEvent) -> Option<ShortString> {
    ShortString::try_new(&event.event_id).ok()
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
