//! Converts AMQP deliveries to messages.

use std::borrow::Cow;

use handstamp_core::message::{Message, MessageBuilder};
use lapin::types::AMQPValue;
use serde_json::{Value, json};

/// Headers that the broker changes on each delivery.
const COUNTERS: [&str; 2] = ["x-delivery-count", "x-acquired-count"];

pub(crate) fn message(delivery: &lapin::message::Delivery, key_header: &str) -> Message {
    let properties = &delivery.properties;
    let table = properties.headers().as_ref();
    let sent = table.into_iter().flatten().map(|(name, value)| (name.as_str(), bytes(value)));
    let derived = [
        ("content-type", properties.content_type().as_ref()),
        ("content-encoding", properties.content_encoding().as_ref()),
        ("amqp.routing_key", Some(&delivery.routing_key)),
        ("amqp.type", properties.kind().as_ref()),
        ("amqp.correlation_id", properties.correlation_id().as_ref()),
        ("amqp.reply_to", properties.reply_to().as_ref()),
    ]
    .into_iter()
    .filter_map(|(name, value)| Some((name, Some(Cow::from(value?.as_str().as_bytes())))))
    .filter(|(name, _)| table.is_none_or(|table| !table.contains_key(name)));

    let mut message = MessageBuilder::with_capacity(delivery.data.len() + 192).payload(&delivery.data);
    if let Some(id) = properties.message_id() {
        message = message.id(id.as_str());
    }
    if let Some(milliseconds) =
        properties.timestamp().and_then(|seconds| i64::try_from(seconds).ok()?.checked_mul(1000))
    {
        message = message.timestamp(milliseconds);
    }
    for (name, value) in sent.filter(|(name, _)| !COUNTERS.contains(name)).chain(derived) {
        message = match value {
            Some(value) if name == key_header => message.key(&value).header(name, value),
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
