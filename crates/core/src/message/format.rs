//! Applies a handler's [`Format`] to a message.

use super::Message;
use crate::format::{Decoded, Format, RegistryError};

impl Format {
    /// Returns `message` with its decoded payload attached. An invalid payload fails later, when it is read.
    ///
    /// # Errors
    /// Fails if the schema registry is unavailable or not configured, which says nothing about the message.
    #[doc(hidden)]
    pub async fn decode(&self, message: &Message) -> Result<Message, RegistryError> {
        let Some((registry, datum)) = self.registry_request(message.payload()) else {
            return Ok(self.decode_locally(message));
        };
        Ok(self.attach_json(message, registry()?.to_json(datum).await?))
    }

    /// As [`Self::decode`], but returns `None` if that needs a request to the schema registry.
    #[doc(hidden)]
    pub fn decode_offline(&self, message: &Message) -> Option<Message> {
        Some(match self.registry_request(message.payload()) {
            Some((registry, datum)) => self.attach_json(message, registry().ok()?.to_json_cached(datum)?),
            None => self.decode_locally(message),
        })
    }

    fn attach_json(&self, message: &Message, json: Result<Vec<u8>, String>) -> Message {
        let decoded = json.and_then(|json| self.unwrap_string(json.into()));
        message.with_decoded(*self, decoded.unwrap_or_else(Decoded::Invalid))
    }

    fn decode_locally(&self, message: &Message) -> Message {
        let Some(payload) = message.payload_bytes() else { return message.clone() };
        message.with_decoded(*self, self.unwrap_payload(&payload).unwrap_or_else(Decoded::Invalid))
    }
}
