//! Converts AMQP deliveries to messages.

use std::borrow::Cow;

use handstamp_core::message::{Message, MessageBuilder};
use lapin::types::AMQPValue;
use serde_json::{Value, json};

use crate::repair::Removed;

/// Headers that the broker changes on each delivery.
const COUNTERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];

/// Returns how many deliveries count towards a quorum queue's limit, including this one.
pub(crate) fn deliveries(delivery: &lapin::message::Delivery) -> u32 {
    // On a first delivery, the header is the publisher's.
    let table = delivery.properties.headers().as_ref().filter(|_| delivery.redelivered);
    let returns = table.and_then(|table| to_json(table.inner().get(COUNTERS[0])?).as_u64());
    u32::try_from(returns.unwrap_or(0)).unwrap_or(u32::MAX).saturating_add(1)
}

pub(crate) fn message(delivery: &lapin::message::Delivery, removed: &Removed, key_header: &str) -> Message {
    let properties = &delivery.properties;
    let table = properties.headers().as_ref();
    let sent = table.into_iter().flatten().map(|(name, value)| (name.as_str(), bytes(value)));
    let derived = [
        ("content-type", "content_type", properties.content_type().as_ref()),
        ("content-encoding", "content_encoding", properties.content_encoding().as_ref()),
        ("amqp.routing_key", "routing_key", Some(&delivery.routing_key)),
        ("amqp.type", "type", properties.kind().as_ref()),
        ("amqp.correlation_id", "correlation_id", properties.correlation_id().as_ref()),
        ("amqp.reply_to", "reply_to", properties.reply_to().as_ref()),
    ]
    .into_iter()
    .filter_map(|(name, property, value)| {
        Some((name, Some(Cow::from(removed.property(property).unwrap_or(value?.as_str().as_bytes())))))
    })
    .filter(|(name, _)| table.is_none_or(|table| !table.contains_key(name)));

    let mut message = MessageBuilder::with_capacity(delivery.data.len() + 192).payload(&delivery.data);
    if let Some(id) = removed.property("message_id") {
        message = message.id(&hex::encode(id));
    } else if let Some(id) = properties.message_id() {
        message = message.id(id.as_str());
    }
    if let Some(milliseconds) =
        properties.timestamp().and_then(|seconds| i64::try_from(seconds).ok()?.checked_mul(1000))
    {
        message = message.timestamp(milliseconds);
    }
    let parsed = sent.filter(|(name, _)| !COUNTERS.contains(name)).chain(derived);
    let unparsed = removed.headers.iter().map(|(name, value)| (&name[..], Some(Cow::from(value))));
    for (name, value) in parsed.map(|(name, value)| (name.as_bytes(), value)).chain(unparsed) {
        message = match value {
            Some(value) if name == key_header.as_bytes() => message.key(&value).header(name, value),
            Some(value) => message.header(name, value),
            None => message.null_header(name),
        };
    }
    message.build()
}

/// Returns strings and byte arrays unchanged, and other values as JSON.
fn bytes(value: &AMQPValue) -> Option<Cow<'_, [u8]>> {
    Some(match value {
        AMQPValue::Void => return None,
        AMQPValue::ShortString(text) => text.as_str().as_bytes().into(),
        AMQPValue::LongString(text) => text.as_bytes().into(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().into(),
        other => to_json(other).to_string().into_bytes().into(),
    })
}

fn to_json(value: &AMQPValue) -> Value {
    match value {
        AMQPValue::Void => Value::Null,
        AMQPValue::Boolean(value) => json!(value),
        AMQPValue::ShortShortInt(value) => json!(value),
        AMQPValue::ShortShortUInt(value) => json!(value),
        AMQPValue::ShortInt(value) => json!(value),
        AMQPValue::ShortUInt(value) => json!(value),
        AMQPValue::LongInt(value) => json!(value),
        AMQPValue::LongUInt(value) => json!(value),
        AMQPValue::LongLongInt(value) => json!(value),
        AMQPValue::Timestamp(value) => json!(value),
        AMQPValue::Float(value) => json!(value),
        AMQPValue::Double(value) => json!(value),
        AMQPValue::DecimalValue(decimal) => json!({ "scale": decimal.scale, "value": decimal.value }),
        AMQPValue::ShortString(text) => json!(text.as_str()),
        AMQPValue::LongString(text) => json!(String::from_utf8_lossy(text.as_bytes())),
        AMQPValue::ByteArray(bytes) => json!(bytes.as_slice()),
        AMQPValue::FieldArray(values) => values.as_slice().iter().map(to_json).collect(),
        AMQPValue::FieldTable(table) => {
            table.into_iter().map(|(name, value)| (name.as_str(), to_json(value))).collect()
        }
    }
}
