//! Applies a handler's [`Format`] to a message.

use std::sync::Arc;

use super::Message;
use crate::format::appearance::{self, Part};
use crate::format::{Decoded, Format, RegistryError};

impl Format {
    /// Returns `message` with its decoded payload attached. An invalid payload fails later, when it is read.
    ///
    /// # Errors
    /// Fails if the schema registry is unavailable or not configured, which says nothing about the message.
    #[doc(hidden)]
    pub async fn decode(&self, message: &Message) -> Result<Message, RegistryError> {
        let decoded = match self.registry_request(message.content().ok()) {
            Some((registry, datum)) => self.attach_json(message, registry()?.to_json(datum).await?),
            None => self.decode_locally(message),
        };
        Ok(match self.key_request(message.key()) {
            Some((registry, datum)) => attach_key(decoded, registry()?.to_json(datum).await?),
            None => decoded,
        })
    }

    /// As [`Self::decode`], but returns `None` if that needs a request to the schema registry.
    #[doc(hidden)]
    pub fn decode_offline(&self, message: &Message) -> Option<Message> {
        let decoded = match self.registry_request(message.content().ok()) {
            Some((registry, datum)) => self.attach_json(message, registry().ok()?.to_json_cached(datum)?),
            None => self.decode_locally(message),
        };
        Some(match self.key_request(message.key()) {
            Some((registry, datum)) => attach_key(decoded, registry().ok()?.to_json_cached(datum)?),
            None => decoded,
        })
    }

    fn attach_json(&self, message: &Message, json: Result<Vec<u8>, String>) -> Message {
        self.attach(message, json.and_then(|json| self.unwrap_string(json.into())))
    }

    fn decode_locally(&self, message: &Message) -> Message {
        let Some(payload) = message.payload_bytes() else { return message.clone() };
        let content = message.gzip_content().cloned().unwrap_or(Ok(payload));
        self.attach(message, content.and_then(|content| self.unwrap_payload(&content)))
    }

    fn attach(&self, message: &Message, decoded: Result<Decoded, String>) -> Message {
        let invalid = |error: String| Decoded::Invalid(error + &message.encoding_advice());
        message.with_decoded(*self, decoded.unwrap_or_else(invalid))
    }
}

fn attach_key(message: Message, json: Result<Vec<u8>, String>) -> Message {
    let key = message.key().unwrap_or_default();
    let json =
        json.map_err(|error| error + &appearance::framing_advice(Part::Key, key, message.iter_headers()));
    Message { decoded_key: Some(Arc::new(json)), ..message }
}
