//! Converts JetStream's messages to deliveries.

use async_nats::Subject;
use handstamp_core::message::MessageBuilder;
use handstamp_core::round::KEY_HEADER;
use handstamp_core::source::Delivery;

use crate::frame::RawMessage;

/// The server appends this header to each delivery of a pinned consumer.
const PIN_HEADER: &str = "Nats-Pin-Id";
const SUBJECT_HEADER: &str = "Nats-Subject";
/// Holds a header block that cannot be parsed.
const RAW_HEADER: &str = "Nats-Raw-Headers";

/// A message from a stream, with what its acknowledgement subject says about it.
pub(crate) struct StreamMessage {
    message: RawMessage,
    ack_subject: Subject,
    pub pin: Option<String>,
    pub deliveries: u64,
    pub stream_sequence: u64,
    /// Counts the consumer's deliveries to all workers, including redeliveries.
    pub consumer_sequence: u64,
    /// When the stream stored the message, in nanoseconds since 1970.
    stored_at: i64,
}

impl StreamMessage {
    /// Returns `None` unless the reply subject is `$JS.ACK.[domain.account.]stream.consumer.` and five numbers.
    pub fn parse(mut message: RawMessage, is_pinned: bool) -> Option<Self> {
        let ack_subject = message.ack_subject.take()?;
        let [deliveries, stream_sequence, consumer_sequence, stored_at] = numbers(&ack_subject)?;
        Some(Self {
            deliveries: deliveries.parse().ok()?,
            stream_sequence: stream_sequence.parse().ok()?,
            consumer_sequence: consumer_sequence.parse().ok()?,
            stored_at: stored_at.parse().ok()?,
            pin: if is_pinned { take_pin(&mut message) } else { None },
            ack_subject: ack_subject.into(),
            message,
        })
    }

    pub fn subject(&self) -> &[u8] {
        &self.message.subject
    }

    /// Returns a delivery whose receipt is the acknowledgement subject.
    pub fn into_delivery(self, stream: &str) -> Delivery<Subject> {
        // The time tells apart messages of a recreated stream, whose sequence starts at 1 again.
        let id = format!("{stream}:{}:{}", self.stream_sequence, self.stored_at);
        let RawMessage { subject, head, payload, .. } = &self.message;
        let parsed = parse_headers(head);
        let malformed = parsed.is_none().then(|| {
            format!("the headers are not `NATS/1.0` and lines of `name: value`; `{RAW_HEADER}` contains them")
        });
        let mut headers = parsed.unwrap_or_else(|| vec![(RAW_HEADER.as_bytes(), head)]);
        // A forwarded message may still have these from its first delivery.
        headers.retain(|&(name, _)| name != PIN_HEADER.as_bytes() && name != SUBJECT_HEADER.as_bytes());
        headers.push((SUBJECT_HEADER.as_bytes(), subject));
        let key = headers.iter().find(|(name, _)| *name == KEY_HEADER.as_bytes());
        let mut message = MessageBuilder::with_capacity(self.message.size() + id.len() + subject.len() + 64)
            .id(&id)
            .timestamp(self.stored_at / 1_000_000)
            .key(key.map_or(subject.as_slice(), |&(_, key)| key))
            .payload(payload);
        for (name, value) in headers {
            message = message.header(name, value);
        }
        let mut delivery = Delivery::new(message.build(), self.ack_subject);
        delivery.identity = Some(id);
        delivery.malformed = malformed;
        delivery
    }
}

/// Returns the stream sequence that an acknowledgement subject names.
pub(crate) fn stream_sequence(ack_subject: &str) -> Option<u64> {
    numbers(ack_subject)?[1].parse().ok()
}

fn numbers(ack_subject: &str) -> Option<[&str; 4]> {
    let tokens: Vec<_> = ack_subject.strip_prefix("$JS.ACK.")?.split('.').collect();
    tokens.get(if tokens.len() == 7 { 2.. } else { 4.. })?.first_chunk().copied()
}

/// Removes the pin from the end of the head, even if the rest is malformed.
fn take_pin(message: &mut RawMessage) -> Option<String> {
    let start = message.head.windows(PIN_HEADER.len()).rposition(|name| name == PIN_HEADER.as_bytes())?;
    let pin = message.head[start + PIN_HEADER.len()..].strip_prefix(b":")?.trim_ascii();
    let pin = String::from_utf8(pin.to_vec()).ok()?;
    message.head.truncate(start);
    Some(pin)
}

fn parse_headers(head: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let mut lines = head.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    if lines.next().is_some_and(|version| !version.starts_with(b"NATS/1.0")) {
        return None;
    }
    lines
        .map(|line| {
            let colon = line.iter().position(|&byte| byte == b':')?;
            Some((&line[..colon], line[colon + 1..].trim_ascii()))
        })
        .collect()
}
