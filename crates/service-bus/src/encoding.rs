//! Reads encoded AMQP messages, including those that the client refuses.

use fe2o3_amqp::types::messaging::message::DecodeIntoMessage;
use fe2o3_amqp::types::messaging::{Body, DeliveryAnnotations, Header, Message};
use serde_amqp::lazy::LazyValue;
use serde_amqp::read::{IoReader, SliceReader};

/// A value stays encoded, because the decoder has no depth limit and a nested body could overflow the stack.
pub(crate) type AmqpBody = Body<LazyValue>;
pub(crate) type AmqpMessage = Message<AmqpBody>;

pub(crate) fn decode(bytes: &[u8]) -> Result<AmqpMessage, serde_amqp::Error> {
    AmqpBody::decode_message_from_reader(SliceReader::new(bytes))
}

/// Returns whether the client fails on a message. It reads several frames with a reader that refuses any `LazyValue`.
pub(crate) fn client_refuses(bytes: &[u8], has_several_frames: bool) -> bool {
    if has_several_frames {
        AmqpBody::decode_message_from_reader(IoReader::new(bytes)).is_err()
    } else {
        decode(bytes).is_err()
    }
}

/// Splits off the first encoded value.
pub(crate) fn split_value(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let value = LazyValue::from_reader(&mut SliceReader::new(bytes)).ok()?;
    bytes.split_at_checked(value.as_slice().len())
}

/// Decodes the leading sections, which the broker writes. Also returns the others, which are equal in every delivery.
pub(crate) fn split_envelope(mut bytes: &[u8]) -> (AmqpMessage, &[u8]) {
    let mut envelope = Message::builder().build().map_body(|_| Body::Empty);
    while let Some((section, rest)) = split_value(bytes) {
        if let Ok(header) = serde_amqp::from_slice::<Header>(section) {
            envelope.header = Some(header);
        } else if let Ok(annotations) = serde_amqp::from_slice(section) {
            envelope.message_annotations = Some(annotations);
        } else if serde_amqp::from_slice::<DeliveryAnnotations>(section).is_err() {
            break;
        }
        bytes = rest;
    }
    (envelope, bytes)
}
