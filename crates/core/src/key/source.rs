use std::fmt;

use super::{
    Field, Key, KeyError, cloudevents, content_hash, debezium, json, message_key, position, unquoted, uuid,
};
use crate::format::Format;
use crate::message::Message;

/// Precedes the format in a stored key definition.
pub(super) const FORMAT_SEPARATOR: &str = ", format = ";

/// Describes how to read a handler's key. `#[idempotent]` generates it from `key = …`.
///
/// The [`Display`](fmt::Display) form is the key definition in attribute syntax. The database stores it to detect
/// changes, because a different definition would make every message look new.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum KeySource {
    /// `header("event_id")`: a header's value. It must be non-empty UTF-8 without NUL, and its copies must agree.
    /// Other headers are ignored. Comparison is byte for byte, so a JSON-quoted value is a different key.
    Header(&'static str),
    /// `http_header("X-Request-Id")`: like `Header`, for a forwarded HTTP header. The name is case-insensitive, as in
    /// HTTP, because proxies change its case.
    HttpHeader(&'static str),
    /// `json("/order_id")`: a string or integer literal in the payload, at an RFC 6901 pointer. Digits are used as
    /// written, so `1` and `"1"` are the same key, and large numbers lose no precision.
    Json(&'static str),
    /// `message_key`: the Kafka key. Read as text if it is UTF-8 without NUL, and as bytes otherwise.
    MessageKey,
    /// `cloudevents`: `source` and `id`, from the headers (binary mode) or the payload (structured mode, detected from
    /// the content type). Gives the same key as `json("/source", "/id")`.
    CloudEvents,
    /// `content_hash(ignore = ["/trace_id"])`: the SHA-256 of the payload as canonical JSON (RFC 8785), excluding the
    /// ignored values. Use it as a last resort: distinct events with equal content are treated as duplicates.
    ///
    /// Numbers are compared by exact value, so `1`, `1.0` and `1e0` are equal and large ids stay distinct. The hash
    /// differs from the RFC's where the RFC would round to a double. A duplicate member anywhere is an error.
    ContentHash(&'static [&'static str]),
    /// `position`: topic, partition and offset. Weaker than an id, because a republished event has a new offset.
    Position,
    /// `uuid(…)`: parses the inner text key as a 16-byte UUID. Unlike a text key, it ignores case, braces, `urn:uuid:`
    /// and missing hyphens, and accepts the 16 bytes raw or in padded Base64.
    /// A UUID of all zeros or all ones is rejected.
    Uuid(&'static Self),
    /// `unquoted(…)`: decodes the inner text key if it is a JSON string, so `"evt-9"` and `evt-9` are the same key.
    Unquoted(&'static Self),
    /// `(…, …)`: an ordered combination of keys.
    Composite(&'static [Self]),
    /// `with(path)`: a user-defined function.
    With(KeyFunction),
    /// `message_id`: the id that a queue broker gave the message. Weaker than a producer's id, because a republished
    /// event gets a new one.
    MessageId,
    /// `debezium`: a change event from Debezium's PostgreSQL connector, by the connector's name, the table, the LSN, the
    /// operation and the message key. A row of a snapshot has the snapshot's time instead of an LSN.
    Debezium,
    /// `message_key("/id")`: like `Json`, in the message key as [`MessageKey`](crate::message::MessageKey) decodes it.
    /// The empty pointer is the whole key. Unlike `MessageKey`, it does not depend on an Avro key's schema id.
    MessageKeyJson(&'static str),
}

/// A user-defined key function and its path.
#[derive(Clone, Copy)]
pub struct KeyFunction {
    /// The function's path, as written in the attribute.
    pub path: &'static str,
    /// Reads the key; an error parks the message.
    pub read: fn(&Message) -> Result<Key, KeyError>,
}

impl KeySource {
    /// Reads the key of `message`.
    ///
    /// # Errors
    /// Fails if the key is missing, empty, repeated or unreadable. The error names the failing part of the definition.
    pub fn read(&self, message: &Message) -> Result<Key, KeyError> {
        match self {
            // Errors from nested sources already name the failing part.
            Self::CloudEvents => return cloudevents::read(message),
            Self::Header(name) => return Field::Header(name).read(message),
            Self::HttpHeader(name) => return Field::HttpHeader(name).read(message),
            Self::Json(pointer) => return Field::Json(pointer).read(message),
            Self::Composite(parts) => {
                let parts: Vec<Key> =
                    parts.iter().map(|part| part.read(message)).collect::<Result<_, _>>()?;
                Key::composite(parts)
            }
            Self::Uuid(inner) => match inner.binary_uuid(message) {
                Some(key) => Ok(key),
                None => uuid::parse(&inner.read(message)?),
            },
            Self::Unquoted(text) => unquoted::unquote(text.read(message)?),
            Self::ContentHash(ignored) => content_hash::read(ignored, message),
            Self::Debezium => debezium::read(message),
            Self::MessageKey => message_key::read(message),
            Self::MessageKeyJson(pointer) => json::read_message_key(pointer, message),
            Self::MessageId => message.id().map_or_else(
                || Err(KeyError::new("the message has no broker id; use a key from a header or the payload")),
                Key::text,
            ),
            Self::Position => position::read(message),
            Self::With(function) => (function.read)(message),
        }
        .map_err(|error| error.at(self))
    }

    /// As [`Field::with_header`]. Returns `None` unless this source is a header.
    pub(crate) fn with_header<'m, T>(
        &self,
        message: &'m Message,
        read: impl FnOnce(&'m [u8]) -> T,
    ) -> Result<Option<T>, KeyError> {
        match self {
            Self::Header(name) => Field::Header(name).with_header(message, read),
            Self::HttpHeader(name) => Field::HttpHeader(name).with_header(message, read),
            _ => Ok(None),
        }
    }

    /// Reads a header or message key that holds a UUID as 16 bytes.
    fn binary_uuid(&self, message: &Message) -> Option<Key> {
        match self {
            Self::MessageKey => uuid::from_bytes(message.key()?),
            Self::Unquoted(inner) => inner.binary_uuid(message),
            _ => self.with_header(message, uuid::from_bytes).ok()??,
        }
    }

    /// Returns whether the record's offset is part of the key.
    pub fn has_position(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::has_position),
            _ => matches!(self, Self::Position),
        }
    }

    /// Returns whether the broker's message id is part of the key.
    pub fn has_message_id(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::has_message_id),
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.has_message_id(),
            _ => matches!(self, Self::MessageId),
        }
    }

    /// Returns whether the key is read from the decoded message key.
    pub fn decodes_message_key(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::decodes_message_key),
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.decodes_message_key(),
            _ => matches!(self, Self::MessageKeyJson(_)),
        }
    }

    /// Returns whether the message key is part of the key, in any form.
    pub(super) fn has_message_key(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::has_message_key),
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.has_message_key(),
            _ => matches!(self, Self::MessageKey | Self::MessageKeyJson(_) | Self::Debezium),
        }
    }

    /// Returns whether a `CloudEvent`'s identity is part of the key.
    pub fn has_cloudevents(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::has_cloudevents),
            _ => matches!(self, Self::CloudEvents),
        }
    }

    /// Returns the definition that the database stores. A content hash also depends on the format, so declaring one
    /// must count as a change of the key.
    pub fn definition(&self, format: Option<Format>) -> String {
        match format.filter(|_| self.has_content_hash()) {
            Some(format) => format!("{self}{FORMAT_SEPARATOR}{format}"),
            None => self.to_string(),
        }
    }

    fn has_content_hash(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::has_content_hash),
            _ => matches!(self, Self::ContentHash(_)),
        }
    }

    /// Returns whether a change event's identity is part of the key.
    pub fn has_debezium(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::has_debezium),
            _ => matches!(self, Self::Debezium),
        }
    }

    /// Returns whether the key shows that the messages are Debezium's change events.
    pub fn reads_change_events(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::reads_change_events),
            _ => matches!(self, Self::Debezium | Self::Json("/source/table" | "/source/lsn")),
        }
    }

    /// Returns whether a part of the key differs between events by definition, whatever a handler makes of it.
    pub fn is_event_id(&self) -> bool {
        match self {
            Self::Composite(parts) => parts.iter().any(Self::is_event_id),
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.is_event_id(),
            Self::Header(name) | Self::HttpHeader(name) => *name == crate::record::EVENT_ID,
            _ => matches!(self, Self::Position | Self::CloudEvents | Self::Debezium),
        }
    }

    /// Appends each `header(…)` and `http_header(…)` to `into`.
    pub fn headers(&self, into: &mut Vec<Self>) {
        match self {
            Self::Header(_) | Self::HttpHeader(_) => into.push(*self),
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.headers(into),
            Self::Composite(parts) => parts.iter().for_each(|part| part.headers(into)),
            _ => {}
        }
    }

    /// Returns whether reading the key runs the application's code.
    #[must_use]
    pub const fn has_function(&self) -> bool {
        match self {
            Self::With(_) => true,
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.has_function(),
            Self::Composite([first, rest @ ..]) => {
                first.has_function() || Self::Composite(rest).has_function()
            }
            _ => false,
        }
    }

    /// Returns the source without the forms that change an id's spelling.
    #[must_use]
    pub fn as_sent(&self) -> &Self {
        if let Self::Uuid(inner) | Self::Unquoted(inner) = self { inner.as_sent() } else { self }
    }

    /// Returns whether the key requires a payload. If so, `on_tombstone` handles tombstones before the key is read.
    #[must_use]
    pub const fn needs_payload(&self) -> bool {
        match self {
            Self::Json(_) | Self::ContentHash(_) | Self::Debezium => true,
            Self::Uuid(inner) | Self::Unquoted(inner) => inner.needs_payload(),
            Self::Composite(parts) => {
                let mut parts = *parts;
                while let [first, rest @ ..] = parts {
                    if first.needs_payload() {
                        return true;
                    }
                    parts = rest;
                }
                false
            }
            Self::Header(_)
            | Self::HttpHeader(_)
            | Self::MessageKey
            | Self::MessageKeyJson(_)
            | Self::MessageId
            | Self::CloudEvents
            | Self::Position
            | Self::With(_) => false,
        }
    }
}

impl fmt::Debug for KeyFunction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyFunction").field(&self.path).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITH: KeySource = KeySource::With(KeyFunction { path: "my::path", read: |_| Key::text("x") });

    #[test]
    fn a_key_needs_the_payload_if_any_part_does() {
        const PARTS: KeySource =
            KeySource::Composite(&[KeySource::Header("doc"), KeySource::Uuid(&KeySource::Json("/line"))]);
        const { assert!(PARTS.needs_payload() && KeySource::ContentHash(&[]).needs_payload()) }
    }

    #[test]
    fn metadata_keys_need_no_payload() {
        const PARTS: KeySource = KeySource::Composite(&[
            KeySource::Uuid(&KeySource::Unquoted(&KeySource::Header("doc"))),
            KeySource::HttpHeader("doc"),
            KeySource::MessageKey,
            KeySource::Position,
            KeySource::CloudEvents,
            WITH,
        ]);
        const { assert!(!PARTS.needs_payload()) }
    }

    #[test]
    fn an_error_of_a_users_function_names_the_function() {
        let source =
            KeySource::With(KeyFunction { path: "my::path", read: |_| Err(KeyError::new("no customer")) });
        let error = source.read(&Message::builder().build()).unwrap_err();
        assert_eq!(error.to_string(), "with(my::path): no customer");
    }

    #[test]
    fn message_id_reads_the_brokers_id() {
        let source = KeySource::MessageId;
        assert_eq!(source.read(&Message::builder().id("17-0").key("k").build()), Key::text("17-0"));
        assert!(source.read(&Message::builder().key("k").build()).is_err());
        assert!(KeySource::Composite(&[WITH, KeySource::Uuid(&KeySource::MessageId)]).has_message_id());
        assert!(!PAIR.has_message_id());
    }

    const PAIR: KeySource = KeySource::Composite(&[KeySource::Header("doc"), KeySource::Json("/line")]);

    fn pair(doc: &str, payload: &str) -> Result<Key, KeyError> {
        PAIR.read(&Message::builder().header("doc", doc).payload(payload).build())
    }

    #[test]
    fn c09_parts_are_read_in_the_order_of_the_definition() {
        let turned = KeySource::Composite(&[KeySource::Json("/line"), KeySource::Header("doc")]);
        let message = Message::builder().header("doc", "1").payload(r#"{"line":2}"#).build();
        assert_ne!(PAIR.read(&message).unwrap(), turned.read(&message).unwrap());
    }

    #[test]
    fn c09_a_number_and_its_digits_are_one_part() {
        assert_eq!(pair("1", r#"{"line":2}"#).unwrap(), pair("1", r#"{"line":"2"}"#).unwrap());
    }

    #[test]
    fn c09_a_missing_part_is_named() {
        let error = pair("x", "{}").unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"json("/line"): missing: no `line` in the payload, which is an object"#
        );
    }

    #[test]
    fn c09_an_empty_part_is_named() {
        assert_eq!(pair("", r#"{"line":"y"}"#).unwrap_err().to_string(), r#"header("doc"): empty"#);
    }
}
