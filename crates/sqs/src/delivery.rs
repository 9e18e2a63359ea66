//! Converts SQS messages and SNS envelopes to deliveries.

use std::collections::BTreeMap;

use aws_sdk_sqs::types::{self, MessageSystemAttributeName as Attribute};
use base64::prelude::{BASE64_STANDARD, Engine};
use handstamp_core::error::BoxError;
use handstamp_core::message::MessageBuilder;
use handstamp_core::source::Delivery;
use serde::Deserialize;

/// A delivery's receipt handle.
#[derive(Debug)]
pub struct SqsReceipt(pub(crate) String);

/// How to read a queue's messages.
#[derive(Clone)]
pub(crate) struct Format {
    pub is_fifo: bool,
    pub unwraps_sns: bool,
    pub key_attribute: String,
}

struct Content {
    id: Option<String>,
    body: String,
    /// Sorted, so that the headers are the same on every delivery.
    attributes: BTreeMap<String, Vec<u8>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Envelope {
    r#type: String,
    message_id: String,
    message: String,
    #[serde(default)]
    message_attributes: BTreeMap<String, EnvelopeAttribute>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EnvelopeAttribute {
    r#type: String,
    value: String,
}

impl Format {
    pub fn delivery(&self, received: types::Message) -> Delivery<SqsReceipt> {
        let attributes = received.message_attributes.into_iter().flatten().map(|(name, value)| {
            let binary = value.binary_value.map(aws_sdk_sqs::primitives::Blob::into_inner);
            (name, binary.or(value.string_value.map(String::into_bytes)).unwrap_or_default())
        });
        let mut content = Content {
            id: received.message_id.clone(),
            body: received.body.unwrap_or_default(),
            attributes: attributes.collect(),
        };
        let mut malformed = None;
        if self.unwraps_sns {
            match unwrap(&content.body) {
                Ok(inner) => content = inner,
                Err(error) => {
                    malformed = Some(format!(
                        "the body is not an SNS notification: {error}; remove `Sqs::sns_envelope` if the subscription uses raw delivery"
                    ));
                }
            }
        }

        let mut system = received.attributes.unwrap_or_default();
        // On a standard queue, the group names a tenant and implies no order.
        let group =
            system.remove(&Attribute::MessageGroupId).filter(|_| self.is_fifo).map(String::into_bytes);
        let mut message = MessageBuilder::with_capacity(content.body.len() + 192).payload(&content.body);
        if let Some(id) = &content.id {
            message = message.id(id);
        }
        if let Some(key) = content.attributes.get(&self.key_attribute).or(group.as_ref()) {
            message = message.key(key);
        }
        if let Some(sent) = system.get(&Attribute::SentTimestamp).and_then(|sent| sent.parse().ok()) {
            message = message.timestamp(sent);
        }
        for (name, value) in &content.attributes {
            message = message.header(name, value);
        }
        let mut delivery =
            Delivery::new(message.build(), SqsReceipt(received.receipt_handle.unwrap_or_default()));
        delivery.order = group.map(Into::into);
        delivery.deliveries =
            system.get(&Attribute::ApproximateReceiveCount).and_then(|count| count.parse().ok());
        delivery.redelivered = delivery.deliveries != Some(1);
        delivery.identity = received.message_id;
        delivery.malformed = malformed;
        delivery
    }
}

fn unwrap(body: &str) -> Result<Content, BoxError> {
    let envelope: Envelope = serde_json::from_str(body)?;
    if envelope.r#type != "Notification" {
        return Err("its `Type` is not `Notification`".into());
    }
    let mut attributes = BTreeMap::new();
    for (name, EnvelopeAttribute { r#type, value }) in envelope.message_attributes {
        attributes.insert(
            name,
            if r#type.starts_with("Binary") { BASE64_STANDARD.decode(value)? } else { value.into_bytes() },
        );
    }
    Ok(Content { id: Some(envelope.message_id), body: envelope.message, attributes })
}
