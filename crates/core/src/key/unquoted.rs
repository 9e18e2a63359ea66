use std::borrow::Cow;

use super::{Key, KeyError, Value};

/// Decodes a text key if it is a JSON string. Some producers serialize headers and keys as JSON, so the same id can
/// arrive with and without quotes.
pub(super) fn unquote(key: Key) -> Result<Key, KeyError> {
    let Value::Text(text) = &key.0 else { return Ok(key) };
    if !text.starts_with('"') {
        return Ok(key);
    }
    match serde_json::from_str::<String>(text) {
        Ok(unquoted) if text.ends_with('"') => Key::text(&unquoted),
        _ => Err(KeyError::new("the value starts with a quote but is not a valid JSON string")),
    }
}

/// Returns the content of `text` if it is one JSON string.
pub(crate) fn unquote_text(text: &str) -> Option<Cow<'_, str>> {
    let content = text.strip_circumfix('"', '"')?;
    if content.contains(['\\', '"']) {
        serde_json::from_str(text).ok().map(Cow::Owned)
    } else {
        Some(content.into())
    }
}

impl Key {
    /// Returns whether the key or any of its parts is in double quotes. The same id without quotes is a different key.
    #[doc(hidden)]
    pub fn is_quoted(&self) -> bool {
        match &self.0 {
            Value::Text(text) => text.len() > 1 && text.starts_with('"') && text.ends_with('"'),
            Value::Composite(parts) => parts.iter().any(Self::is_quoted),
            Value::Uuid(_) | Value::Bytes(_) | Value::ContentHash(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::key::{Key, KeyError, KeySource};
    use crate::message::Message;

    const SOURCE: KeySource = KeySource::Unquoted(&KeySource::Header("event_id"));

    fn read(id: impl AsRef<[u8]>) -> Result<Key, KeyError> {
        SOURCE.read(&Message::builder().header("event_id", id).build())
    }

    fn reason(id: &str) -> String {
        read(id).unwrap_err().to_string()
    }

    #[test]
    fn c04_an_id_in_json_quotes_is_the_id_without_them() {
        assert_eq!(read(r#""evt-9""#), read("evt-9"));
        assert_eq!(read(r#""evt\u002d9""#), read("evt-9"));
    }

    #[test]
    fn c04_a_uuid_in_json_quotes_is_that_uuid() {
        let source = KeySource::Uuid(&SOURCE);
        let key = |id| source.read(&Message::builder().header("event_id", id).build()).unwrap();
        let id = "6ba7b810-9dad-11d1-80b4-00c04fd430c8";
        assert_eq!(key(format!("\"{id}\"")), key(id.to_owned()));
    }

    #[test]
    fn c04_a_lone_quote_is_rejected_and_not_repaired() {
        for id in ["\"evt", "\"", "\"evt\" ", "\"evt\"\""] {
            let reason = reason(id);
            assert!(reason.contains("starts with a quote but is not a valid JSON string"), "{id}: {reason}");
        }
    }

    #[test]
    fn c04_a_quote_elsewhere_is_part_of_the_id() {
        assert_eq!(read("evt\""), Key::text("evt\""));
    }

    #[test]
    fn c04_a_key_that_is_still_quoted_is_detected() {
        let text = |text| Key::text(text).unwrap();
        assert!(text("\"evt-9\"").is_quoted() && text("\"\"").is_quoted());
        assert!(Key::composite([text("a"), text("\"b\"")]).unwrap().is_quoted());
        for id in ["evt-9", "\"evt-9", "evt-9\"", "\""] {
            assert!(!text(id).is_quoted(), "{id}");
        }
    }

    #[test]
    fn c06_nothing_in_quotes_is_empty() {
        assert_eq!(reason("\"\""), r#"unquoted(header("event_id")): empty"#);
    }

    #[test]
    fn c01_a_nul_byte_in_quotes_is_rejected() {
        assert!(reason(r#""evt\u0000""#).contains("NUL byte"));
    }

    #[test]
    fn bytes_are_left_as_they_are() {
        let source = KeySource::Unquoted(&KeySource::MessageKey);
        let key = source.read(&Message::builder().key([0xff, b'"']).build());
        assert_eq!(key, Key::bytes(&[0xff, b'"']));
    }
}
