//! Converts AMQP messages to deliveries.

use std::collections::BTreeMap;

use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::{AmqpValue, Body, MessageId, Properties};
use fe2o3_amqp::types::primitives::{SimpleValue, Value};
use handstamp_core::message::MessageBuilder;
use handstamp_core::source::Delivery;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;

use crate::encoding::{self, AmqpBody, AmqpMessage};
use crate::receipt::LinkHandle;

/// The top 16 bits of a sequence number.
pub(crate) type Partition = i64;

const PARTITION_SHIFT: u32 = 48;
/// .NET counts time in ticks, from the year 1.
const TICKS_PER_MILLISECOND: i64 = 10_000;
const MILLISECONDS_UNTIL_1970: i64 = 62_135_596_800_000;
/// The format codes of null, binary and string values.
const UNSTRUCTURED: [u8; 5] = [0x40, 0xa0, 0xb0, 0xa1, 0xb1];

/// Returns when the broker accepted a message, in milliseconds since 1970.
pub(crate) fn enqueued_at(message: &AmqpMessage) -> Option<i64> {
    match annotation(message, "x-opt-enqueued-time")? {
        Value::Timestamp(time) => Some(time.milliseconds()),
        _ => None,
    }
}

pub(crate) fn convert(
    received: &AmqpMessage,
    link: &LinkHandle,
    key_property: Option<&str>,
) -> Delivery<Partition> {
    let no_properties = Properties::default();
    let properties = received.properties.as_ref().unwrap_or(&no_properties);
    let headers = headers(received, properties);
    let (mut message, malformed) = payload(&received.body);
    if let Some(id) = &properties.message_id {
        message = message.id(&id_text(id));
    }
    let partition_key = match annotation(received, "x-opt-partition-key") {
        Some(Value::String(key)) => Some(key),
        _ => None,
    };
    let default_key = properties.group_id.as_ref().or(partition_key).map(String::as_bytes);
    if let Some(key) = key_property.and_then(|name| headers.get(name)?.as_deref()).or(default_key) {
        message = message.key(key);
    }
    if let Some(time) = enqueued_at(received) {
        message = message.timestamp(time);
    }
    for (name, value) in &headers {
        message = match value {
            Some(value) => message.header(name, value),
            None => message.null_header(name),
        };
    }

    deliver(received, message, link, malformed)
}

/// Converts an encoded message. If it is invalid, the payload is all that the producer sent, and the worker parks it.
pub(crate) fn convert_encoded(
    bytes: &[u8],
    link: &LinkHandle,
    key_property: Option<&str>,
) -> Delivery<Partition> {
    let cause = match encoding::decode(bytes) {
        Ok(received) => return convert(&received, link, key_property),
        Err(cause) => cause,
    };
    let (envelope, sections) = encoding::split_envelope(bytes);
    let mut message = MessageBuilder::default().payload(sections);
    if let Some(time) = enqueued_at(&envelope) {
        message = message.timestamp(time);
    }
    let reason =
        format!("invalid AMQP message ({cause}), stored here in its AMQP encoding; fix its producer");
    deliver(&envelope, message, link, Some(reason))
}

fn deliver(
    received: &AmqpMessage,
    message: MessageBuilder,
    link: &LinkHandle,
    malformed: Option<String>,
) -> Delivery<Partition> {
    let (session_id, connected_at) = (link.session_id.clone(), link.connected_at);
    let earlier = received.header.as_ref().map_or(0, |header| header.delivery_count);
    let number = match annotation(received, "x-opt-sequence-number") {
        Some(Value::Long(number)) => Some(*number),
        _ => None,
    };
    let mut delivery = Delivery::new(message.build(), number.unwrap_or_default() >> PARTITION_SHIFT);
    // A lost connection or a closed session may count no delivery, so a previous process may have had an older message.
    delivery.redelivered = earlier > 0 || enqueued_at(received).is_none_or(|time| time <= connected_at);
    delivery.deliveries = Some(earlier.saturating_add(1));
    delivery.order = session_id.map(Into::into);
    // A recreated entity reuses sequence numbers.
    delivery.identity = number.zip(enqueued_at(received)).map(|(number, time)| format!("{number}@{time}"));
    delivery.malformed = malformed;
    delivery
}

/// Starts a message with this body. Also returns why the body is unusable, if it is.
fn payload(body: &AmqpBody) -> (MessageBuilder, Option<String>) {
    let with = |bytes: &[u8]| MessageBuilder::with_capacity(bytes.len() + 192).payload(bytes);
    let encoded = match body {
        Body::Data(sections) => {
            let sections: Vec<&[u8]> = sections.iter().map(|section| section.0.as_slice()).collect();
            return (if let [only] = sections[..] { with(only) } else { with(&sections.concat()) }, None);
        }
        Body::Empty => return (MessageBuilder::default(), None),
        Body::Value(AmqpValue(value)) => {
            let bytes = value.as_slice();
            let is_unstructured = bytes.first().is_some_and(|code| UNSTRUCTURED.contains(code));
            match is_unstructured.then(|| serde_amqp::from_slice(bytes)) {
                Some(Ok(Value::String(text))) => return (with(text.as_bytes()), None),
                Some(Ok(Value::Binary(bytes))) => return (with(bytes.as_slice()), None),
                Some(Ok(Value::Null)) => return (MessageBuilder::default(), None),
                _ => bytes.to_vec(),
            }
        }
        Body::Sequence(sections) => sections
            .iter()
            .flat_map(|section| &section.0)
            .flat_map(serde_amqp::lazy::LazyValue::as_slice)
            .copied()
            .collect(),
    };
    let reason = "the body is neither bytes nor a valid string, and is stored here in its AMQP encoding; fix its producer";
    (with(&encoded), Some(reason.to_owned()))
}

/// Returns the headers by name, so that their order is the same in every delivery.
fn headers<'a>(message: &'a AmqpMessage, properties: &Properties) -> BTreeMap<&'a str, Option<Vec<u8>>> {
    let derived = [
        ("content-type", properties.content_type.as_ref().map(|symbol| symbol.0.clone())),
        ("content-encoding", properties.content_encoding.as_ref().map(|symbol| symbol.0.clone())),
        ("amqp.subject", properties.subject.clone()),
        ("amqp.correlation_id", properties.correlation_id.as_ref().map(id_text)),
        ("amqp.reply_to", properties.reply_to.clone()),
    ];
    let mut headers = BTreeMap::new();
    for (name, value) in derived {
        headers.extend(value.map(|value| (name, Some(value.into_bytes()))));
    }
    for (name, value) in message.application_properties.iter().flat_map(|properties| properties.0.iter()) {
        headers.insert(name.as_str(), header_value(value));
    }
    headers
}

/// Returns strings and bytes unchanged, and other values as text. A value without a text form keeps its AMQP encoding.
fn header_value(value: &SimpleValue) -> Option<Vec<u8>> {
    let text = match value {
        SimpleValue::Null => return None,
        SimpleValue::Binary(bytes) => return Some(bytes.to_vec()),
        SimpleValue::String(text) => text.clone(),
        SimpleValue::Symbol(symbol) => symbol.0.clone(),
        SimpleValue::Bool(value) => value.to_string(),
        SimpleValue::Char(value) => value.to_string(),
        SimpleValue::Ubyte(value) => value.to_string(),
        SimpleValue::Ushort(value) => value.to_string(),
        SimpleValue::Uint(value) => value.to_string(),
        SimpleValue::Ulong(value) => value.to_string(),
        SimpleValue::Byte(value) => value.to_string(),
        SimpleValue::Short(value) => value.to_string(),
        SimpleValue::Int(value) => value.to_string(),
        SimpleValue::Long(value) => value.to_string(),
        SimpleValue::Float(value) => value.to_string(),
        SimpleValue::Double(value) => value.to_string(),
        SimpleValue::Timestamp(time) => time.milliseconds().to_string(),
        SimpleValue::Uuid(uuid) => format!("{uuid:x}"),
        SimpleValue::Described(described) => match described_text(described) {
            Some(text) => text,
            None => return Some(encode(&Value::Described(described.clone()))),
        },
        other => return Some(encode(&Value::from(other.clone()))),
    };
    Some(text.into_bytes())
}

/// Returns the text of a URI, date or duration as Microsoft's SDKs encode it. Times are in milliseconds.
fn described_text(described: &Described<Value>) -> Option<String> {
    let Descriptor::Name(name) = &described.descriptor else { return None };
    match (name.as_str(), &described.value) {
        ("com.microsoft:uri", Value::String(uri)) => Some(uri.clone()),
        ("com.microsoft:timespan", Value::Long(ticks)) => Some((ticks / TICKS_PER_MILLISECOND).to_string()),
        ("com.microsoft:datetime-offset", Value::Long(ticks)) => {
            Some((ticks / TICKS_PER_MILLISECOND - MILLISECONDS_UNTIL_1970).to_string())
        }
        _ => None,
    }
}

fn id_text(id: &MessageId) -> String {
    match id {
        MessageId::String(text) => text.clone(),
        MessageId::Ulong(number) => number.to_string(),
        MessageId::Uuid(uuid) => format!("{uuid:x}"),
        MessageId::Binary(bytes) => hex::encode(bytes.as_slice()),
    }
}

fn encode(value: &Value) -> Vec<u8> {
    serde_amqp::to_vec(value).unwrap_or_else(|_| format!("{value:?}").into_bytes())
}

fn annotation<'a>(message: &'a AmqpMessage, name: &str) -> Option<&'a Value> {
    message.message_annotations.as_ref()?.0.get(&OwnedKey::from(name))
}
