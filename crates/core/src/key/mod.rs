//! Deduplication keys, and how to read them from messages.

mod advice;
mod binding;
mod canonical;
mod cloud_event_form;
mod cloudevents;
mod content_hash;
mod debezium;
mod definition;
mod display;
mod document;
mod envelope;
mod error;
mod event_time;
mod field;
mod fingerprint;
mod header;
mod json;
mod message_key;
mod number;
mod pointer;
mod position;
mod protobuf_form;
pub mod request;
mod shape;
mod source;
mod spelling;
mod stored;
pub mod timestamp;
mod unquoted;
mod uuid;

use ::uuid::Uuid;

pub(crate) use binding::Binding;
pub(crate) use cloudevents::{ContentMode, content_mode, is_json};
pub use envelope::Envelope;
pub use error::KeyError;
pub(crate) use event_time::raw as written_value;
pub use event_time::{EventTime, FIRST_UUID_TIME, TimeSource, event_time, uuid_timestamp};
pub(crate) use field::{Field, Literal};
pub use fingerprint::{Comparison, fingerprint, fingerprint_as};
pub use header::without_copies;
pub(crate) use json::{Lookup as JsonLookup, kind as json_kind, resolve as resolve_pointer};
pub(crate) use number::canonical as canonical_number;
pub use shape::KeyShape;
pub use source::{KeyFunction, KeySource};
#[doc(hidden)]
pub use spelling::Spelling;
pub use stored::Kind;
pub(crate) use unquoted::unquote_text;

/// An event's identity within one consumer: a UUID, text, bytes, a hash, or a composite of several keys.
///
/// A key is never empty or longer than [`Key::LIMIT`].
///
/// The [`Display`](std::fmt::Display) form is for operators and external services. UUIDs are hyphenated and lower case,
/// text is unchanged, bytes are hexadecimal, and a content hash is the version prefix `h1:` followed by hexadecimal.
/// The parts of a composite are joined by `/`, with `~` and `/` escaped as `~0` and `~1` (RFC 6901).
///
/// ```
/// use handstamp::{Key, KeyError, Message};
///
/// // For `key = with(invoice)`: the message key is the customer, the payload begins with a number.
/// fn invoice(message: &Message) -> Result<Key, KeyError> {
///     let customer = message.key().ok_or_else(|| KeyError::new("no message key"))?;
///     let payload = message.payload().ok_or_else(|| KeyError::new("no payload"))?;
///     let number = payload.get(..4).ok_or_else(|| KeyError::new("payload shorter than 4 bytes"))?;
///     Key::composite([Key::bytes(customer)?, Key::bytes(number)?])
/// }
///
/// let message = Message::builder().key([7]).payload([0, 0, 1, 255, 99]).build();
/// assert_eq!(invoice(&message)?.to_string(), "07/000001ff");
/// # Ok::<(), KeyError>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Key(Value);

#[derive(Clone, PartialEq, Eq, Hash)]
enum Value {
    Uuid(Uuid),
    Text(Box<str>),
    Bytes(Box<[u8]>),
    ContentHash([u8; 32]),
    Composite(Box<[Key]>),
}

impl Key {
    /// The maximum key length in bytes. Each part of a composite adds five bytes of overhead.
    ///
    /// This fixed limit is checked before any SQL runs, because an index's own limit depends on how well
    /// a value compresses.
    pub const LIMIT: usize = 4096;

    /// Creates a text key. Comparison is byte for byte and case-sensitive.
    ///
    /// # Errors
    /// Fails if `text` is empty, exceeds [`Key::LIMIT`], or contains a NUL byte, which text columns cannot store.
    pub fn text(text: &str) -> Result<Self, KeyError> {
        check_length(text.len())?;
        if text.contains('\0') {
            return Err(KeyError::new("contains a NUL byte"));
        }
        Ok(Self(Value::Text(text.into())))
    }

    /// Creates a binary key.
    ///
    /// # Errors
    /// Fails if `bytes` is empty or exceeds [`Key::LIMIT`].
    pub fn bytes(bytes: &[u8]) -> Result<Self, KeyError> {
        check_length(bytes.len())?;
        Ok(Self(Value::Bytes(bytes.into())))
    }

    /// Creates a UUID key, which takes 16 bytes and is more compact than its text form.
    ///
    /// # Errors
    /// Fails if `uuid` is all zeros or all ones. Messages with such a placeholder would be deduplicated as one event.
    pub fn uuid(uuid: Uuid) -> Result<Self, KeyError> {
        if uuid.is_nil() || uuid.is_max() {
            return Err(KeyError::new(format!("{uuid} is a placeholder, not an id")));
        }
        Ok(Self(Value::Uuid(uuid)))
    }

    /// Combines several keys. Order matters, and different lists of parts always give different keys.
    ///
    /// # Errors
    /// Fails if `parts` is empty or the total length exceeds [`Key::LIMIT`].
    pub fn composite(parts: impl IntoIterator<Item = Self>) -> Result<Self, KeyError> {
        let key = Self(Value::Composite(parts.into_iter().collect()));
        check_length(key.length())?;
        Ok(key)
    }
}

fn check_length(length: usize) -> Result<(), KeyError> {
    match length {
        0 => Err(KeyError::new("empty")),
        1..=Key::LIMIT => Ok(()),
        _ => Err(KeyError::new(format!("key too long ({length} bytes, limit {})", Key::LIMIT))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason(key: Result<Key, KeyError>) -> String {
        key.unwrap_err().to_string()
    }

    #[test]
    fn c01_text_with_a_nul_byte_is_rejected_and_not_shortened() {
        assert_eq!(reason(Key::text("evt\x001")), "contains a NUL byte");
    }

    #[test]
    fn c02_a_key_at_the_limit_is_a_key() {
        assert!(Key::text(&"a".repeat(Key::LIMIT)).is_ok());
    }

    #[test]
    fn c02_an_oversized_key_of_any_kind_is_rejected() {
        let long = "a".repeat(Key::LIMIT + 1);
        let refused = "key too long (4097 bytes, limit 4096)";
        assert_eq!(reason(Key::text(&long)), refused);
        assert_eq!(reason(Key::bytes(long.as_bytes())), refused);
    }

    #[test]
    fn c09_the_limit_applies_to_the_whole_composite() {
        let part = || Key::text(&"a".repeat(2048));
        let key = Key::composite([part().unwrap(), part().unwrap()]);
        assert_eq!(reason(key), "key too long (4106 bytes, limit 4096)");
    }

    #[test]
    fn c06_an_empty_key_is_rejected_in_every_kind() {
        let keys = [Key::text(""), Key::bytes(&[]), Key::composite([])];
        assert_eq!(keys.map(reason), ["empty"; 3]);
    }

    #[test]
    fn c03_placeholders_are_not_ids() {
        let reasons = [Uuid::nil(), Uuid::max()].map(|uuid| reason(Key::uuid(uuid)));
        assert!(reasons.iter().all(|reason| reason.contains("is a placeholder, not an id")), "{reasons:?}");
    }
}
