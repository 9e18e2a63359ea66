//! Applies a handler's [`Format`] to a message.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;

use super::Message;
use crate::format::appearance::{self, Part};
use crate::format::{Decoded, Format, RecordType, Registry, RegistryError, frame};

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

impl Message {
    /// Returns the type of a decoded payload, unless its handler can tell that from another type with the same fields.
    #[doc(hidden)]
    #[must_use]
    pub fn unchecked_record_type(&self, reads_protobuf: bool) -> Option<RecordType> {
        let format = self.decoded.as_deref().map(|(format, _)| format);
        if format.is_some_and(Format::knows_record_types) {
            return None;
        }
        if reads_protobuf {
            let index = frame::protobuf(self.content().ok()?).ok()?.0?;
            return Some(RecordType {
                name: format!("{index:?}"),
                aliases: Vec::new(),
                is_one_of_several: false,
            });
        }
        let (registry, datum) = format?.registry_request(self.content().ok())?;
        registry().ok()?.record_type(datum)
    }

    /// Returns the full name of a framed Protobuf payload's type, if the registry knows it.
    ///
    /// # Errors
    /// Fails if the registry is unavailable.
    #[doc(hidden)]
    pub async fn protobuf_name(&self, registry: &dyn Registry) -> Result<Option<String>, RegistryError> {
        let frame = |content| Some((frame::split(content)?.0, frame::protobuf(content).ok()?.0?));
        let Some((schema_id, index)) = self.content().ok().and_then(frame) else { return Ok(None) };
        registry.message_name(schema_id, &index).await
    }

    /// Returns a decoded record of a union without the member that names its type.
    #[doc(hidden)]
    #[must_use]
    pub fn without_record_name(&self) -> Option<Self> {
        let (format, _) = self.decoded.as_deref()?;
        let mut members: BTreeMap<String, &RawValue> =
            serde_json::from_slice(self.json_bytes().ok()?).ok()?;
        members.remove("$type");
        Some(self.with_decoded(*format, Decoded::Json(serde_json::to_vec(&members).ok()?.into())))
    }
}

fn attach_key(message: Message, json: Result<Vec<u8>, String>) -> Message {
    let key = message.key().unwrap_or_default();
    let json =
        json.map_err(|error| error + &appearance::framing_advice(Part::Key, key, message.iter_headers()));
    Message { decoded_key: Some(Arc::new(json)), ..message }
}
