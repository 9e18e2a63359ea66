//! Converts JetStream's messages to deliveries.

use async_nats::{HeaderMap, Message, Subject};
use handstamp_core::message::MessageBuilder;
use handstamp_core::round::KEY_HEADER;
use handstamp_core::source::Delivery;

/// The server adds this header to each delivery of a pinned consumer.
const PIN_HEADER: &str = "Nats-Pin-Id";
const SUBJECT_HEADER: &str = "Nats-Subject";

/// A message from a stream, with what its acknowledgement subject says about it.
pub(crate) struct StreamMessage {
    message: Message,
    pub ack_subject: Subject,
    pub deliveries: u64,
    pub stream_sequence: u64,
    /// Counts the consumer's deliveries to all workers, including redeliveries.
    pub consumer_sequence: u64,
    /// When the stream stored the message, in nanoseconds since 1970.
    stored_at: i64,
}

impl StreamMessage {
    /// Returns `None` unless the reply subject is `$JS.ACK.[domain.account.]stream.consumer.` and five numbers.
    pub fn parse(mut message: Message) -> Option<Self> {
        let ack_subject = message.reply.take()?;
        let tokens: Vec<_> = ack_subject.as_str().strip_prefix("$JS.ACK.")?.split('.').collect();
        let numbers = tokens.get(if tokens.len() == 7 { 2.. } else { 4.. })?;
        let [deliveries, stream_sequence, consumer_sequence, stored_at, ..] = numbers else { return None };
        Some(Self {
            deliveries: deliveries.parse().ok()?,
            stream_sequence: stream_sequence.parse().ok()?,
            consumer_sequence: consumer_sequence.parse().ok()?,
            stored_at: stored_at.parse().ok()?,
            ack_subject: ack_subject.clone(),
            message,
        })
    }

    pub fn pin(&self) -> Option<&str> {
        // A forwarded message may still have the pin of its first delivery.
        Some(self.message.headers.as_ref()?.get_last(PIN_HEADER)?.as_str())
    }

    pub fn size(&self) -> usize {
        self.message.length
    }

    /// Returns a delivery whose receipt is the acknowledgement subject.
    pub fn into_delivery(self, stream: &str) -> Delivery<Subject> {
        // The time tells apart messages of a recreated stream, whose sequence starts at 1 again.
        let id = format!("{stream}:{}:{}", self.stream_sequence, self.stored_at);
        let subject = self.message.subject.as_str();
        let mut headers: Vec<(&str, &str)> = Vec::new();
        for (name, values) in self.message.headers.iter().flat_map(HeaderMap::iter) {
            let name: &str = name.as_ref();
            if name != PIN_HEADER && name != SUBJECT_HEADER {
                headers.extend(values.iter().map(|value| (name, value.as_str())));
            }
        }
        headers.push((SUBJECT_HEADER, subject));
        // The client's map has a random order, and headers must not differ between deliveries.
        headers.sort_by_key(|&(name, _)| name);
        let key = headers.iter().find(|(name, _)| *name == KEY_HEADER).map_or(subject, |&(_, key)| key);
        let mut message = MessageBuilder::with_capacity(self.size() + id.len() + 2 * subject.len() + 64)
            .id(&id)
            .timestamp(self.stored_at / 1_000_000)
            .key(key)
            .payload(&self.message.payload);
        for (name, value) in headers {
            message = message.header(name, value);
        }
        let mut delivery = Delivery::new(message.build(), self.ack_subject);
        delivery.redelivered = self.deliveries > 1;
        delivery.identity = Some(id);
        delivery
    }
}
