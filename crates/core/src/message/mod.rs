//! Owned, source-independent messages and their extractors.

mod argument;
mod builder;
mod cloud_event;
mod decode;
mod extract;
mod format;
mod headers;
mod message_key;
mod period;
mod position;
#[cfg(feature = "protobuf")]
mod protobuf;
#[cfg(feature = "axum")]
mod response;

use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::error::BoxError;
use crate::format::{Decoded, Format, appearance, frame, gzip};

pub(crate) use decode::DecodeError;
pub use decode::{describe_for_sender, without_values};
#[cfg(feature = "axum")]
pub use response::UnwrittenBody;

pub use argument::{Argument, Arguments, FromRef, Needs, Nothing, Provides, Span};
pub use builder::MessageBuilder;
pub use cloud_event::CloudEvent;
pub use extract::{EventId, FromMessage, Json, Payload, State, Text};
pub use headers::{Headers, HeadersIter};
pub use message_key::MessageKey;
pub use period::Period;
pub use position::Position;
#[cfg(feature = "protobuf")]
pub use protobuf::Protobuf;

/// One message: key, payload, headers and, where the source has one, its position.
///
/// All bytes share one immutable buffer, so cloning copies no data and headers need no separate allocations. For
/// sources other than Kafka, use [`Message::builder`].
///
/// ```
/// let message = handstamp::Message::builder()
///     .header("event_id", "0199aaaa-0000-7000-8000-000000000001")
///     .payload(br#"{"account_id": 7, "amount": 5}"#)
///     .build();
/// assert_eq!(message.headers().get_all("event_id").count(), 1);
/// ```
#[derive(Clone)]
pub struct Message {
    buffer: Bytes,
    id: Option<Range<usize>>,
    key: Option<Range<usize>>,
    payload: Option<Range<usize>>,
    headers: Range<usize>,
    position: Option<Position>,
    timestamp: Option<i64>,
    /// `None` unless the handler declares a format.
    decoded: Option<Arc<(Format, Decoded)>>,
    /// The message key as JSON. `None` unless it is Avro and the handler reads it.
    decoded_key: Option<Arc<Result<Vec<u8>, String>>>,
    /// `None` unless the payload is declared as gzip. The first read decompresses it for all clones.
    decompressed: Option<Arc<OnceLock<Result<Bytes, String>>>>,
}

impl Message {
    /// Returns a builder for a new message.
    #[must_use]
    pub fn builder() -> MessageBuilder {
        MessageBuilder::default()
    }

    /// Returns the id that a queue broker gave the message. Kafka records have none.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        str::from_utf8(&self.buffer[self.id.clone()?]).ok()
    }

    /// Returns the Kafka key, which selects the partition, or `None` if it is null.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.key.clone().map(|range| &self.buffer[range])
    }

    /// Returns the key that orders it. Producers send an empty key for none, and librdkafka scatters such records.
    #[doc(hidden)]
    #[must_use]
    pub fn ordering_key(&self) -> Option<&[u8]> {
        self.key().filter(|key| !key.is_empty())
    }

    /// Returns the payload (Kafka's record value), or `None` for a tombstone. An empty payload is not a tombstone.
    #[must_use]
    pub fn payload(&self) -> Option<&[u8]> {
        self.payload.clone().map(|range| &self.buffer[range])
    }

    /// Returns the payload as shared `Bytes`, without copying it.
    #[must_use]
    pub fn payload_bytes(&self) -> Option<Bytes> {
        self.payload.clone().map(|range| self.buffer.slice(range))
    }

    /// Deserializes the payload as [`Json`] does, after removing any gzip, framing and the handler's `format`. Use it in
    /// key functions, filters and custom extractors.
    ///
    /// # Errors
    /// Fails if the message is a tombstone, or its payload cannot be decoded as `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, BoxError> {
        let json = self.json_bytes()?;
        serde_json::from_slice(json).map_err(|error| {
            let error = DecodeError::json::<T>(json, self.iter_headers(), &error);
            DecodeError::WithAdvice(Box::new(error), self.format_advice()).into()
        })
    }

    /// Returns the decompressed payload, if it is declared as gzip and can be read.
    #[doc(hidden)]
    #[must_use]
    pub fn decompressed(&self) -> Option<Bytes> {
        self.gzip_content()?.as_ref().ok().cloned()
    }

    fn gzip_content(&self) -> Option<&Result<Bytes, String>> {
        Some(self.decompressed.as_ref()?.get_or_init(|| gzip::decompress(self.payload().unwrap_or_default())))
    }

    /// Returns the payload without its content encoding.
    pub(crate) fn content(&self) -> Result<&[u8], DecodeError> {
        match self.gzip_content() {
            None => self.payload().ok_or(DecodeError::NoPayload),
            Some(Ok(content)) => Ok(content),
            Some(Err(error)) => Err(DecodeError::Format(error.clone())),
        }
    }

    /// Returns the advice to append to an error about the payload's bytes. It is empty unless they are recognised.
    fn encoding_advice(&self) -> String {
        self.content().map_or_default(|content| appearance::advice(content, self.iter_headers()))
    }

    /// Returns the payload's JSON text, without validating it.
    pub(crate) fn json_bytes(&self) -> Result<&[u8], DecodeError> {
        match self.decoded() {
            None => self.content().map(frame::json),
            Some(Decoded::Json(json)) => Ok(json),
            Some(Decoded::Protobuf { .. }) => {
                Err(DecodeError::NotJson("the handler has `format = protobuf`".into()))
            }
            Some(Decoded::Invalid(error)) => Err(DecodeError::Format(error.clone())),
        }
    }

    /// Returns the advice to append to an error about the payload's JSON. It is empty unless the JSON is still wrapped.
    pub(crate) fn format_advice(&self) -> String {
        let declared = self.decoded.as_deref().map(|(format, _)| *format);
        self.json_bytes().map_or_default(|json| Format::advice(json, declared))
    }

    pub(crate) fn decoded(&self) -> Option<&Decoded> {
        self.decoded.as_deref().map(|(_, decoded)| decoded)
    }

    pub(crate) fn with_decoded(&self, format: Format, decoded: Decoded) -> Self {
        Self { decoded: Some(Arc::new((format, decoded))), ..self.clone() }
    }

    /// Returns the raw headers in the order sent, including repeats.
    #[must_use]
    pub fn headers(&self) -> Headers {
        Headers::from_encoded(self.buffer.slice(self.headers.clone()))
    }

    /// Iterates over the headers. [`Self::headers`] allocates a reference count the first time that it is called.
    pub(crate) fn iter_headers(&self) -> HeadersIter<'_> {
        HeadersIter(&self.buffer[self.headers.clone()])
    }

    /// Returns the topic, partition and offset, or `None` for sources without offsets.
    #[must_use]
    pub fn position(&self) -> Option<&Position> {
        self.position.as_ref()
    }

    /// Returns the record's timestamp in Unix milliseconds, as set by the producer or broker.
    ///
    /// Do not rely on it for a message's age: producers can set any value.
    #[must_use]
    pub fn timestamp(&self) -> Option<i64> {
        self.timestamp
    }

    /// Returns the size of the message's buffer in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.buffer.len()
    }

    /// As [`Self::size`], plus the size that a gzip payload states for its content. Does not decompress it.
    #[doc(hidden)]
    #[must_use]
    pub fn expanded_size(&self) -> usize {
        self.size() + self.decompressed.as_ref().and(self.payload()).map_or(0, gzip::stated_size)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("position", &self.position)
            .field("key", &self.key().map(<[u8]>::escape_ascii).map(|bytes| bytes.to_string()))
            .field("payload_bytes", &self.payload.as_ref().map(ExactSizeIterator::len))
            .field("headers", &self.headers())
            .finish_non_exhaustive()
    }
}
