use super::{Key, KeyError};
use crate::message::Message;

/// Reads the Kafka key.
pub(super) fn read(message: &Message) -> Result<Key, KeyError> {
    let key = message.key().ok_or_else(|| KeyError::new("null"))?;
    match std::str::from_utf8(key) {
        // Treat a key with a NUL as binary: binary-encoded numbers often contain zero bytes.
        Ok(text) if !text.contains('\0') => Key::text(text),
        _ => Key::bytes(key),
    }
}

#[cfg(test)]
mod tests {
    use crate::key::{Key, KeyError, KeySource};
    use crate::message::Message;

    fn read(key: impl AsRef<[u8]>) -> Result<Key, KeyError> {
        KeySource::MessageKey.read(&Message::builder().key(key).build())
    }

    #[test]
    fn a_text_is_a_text_key() {
        assert_eq!(read("order-7"), Key::text("order-7"));
    }

    #[test]
    fn bytes_that_are_not_utf_8_are_a_bytes_key() {
        assert_eq!(read([0xc3, 0x28]), Key::bytes(&[0xc3, 0x28]));
    }

    #[test]
    fn a_number_in_binary_is_a_bytes_key() {
        assert_eq!(read(7_i64.to_be_bytes()), Key::bytes(&7_i64.to_be_bytes()));
    }

    fn pointed(pointer: &'static str, key: &str) -> Result<Key, String> {
        let message = Message::builder().key(key).payload(r#"{"id":8}"#).build();
        KeySource::MessageKeyJson(pointer).read(&message).map_err(|error| error.to_string())
    }

    #[test]
    fn a_pointer_reads_a_json_key_in_any_envelope() {
        for (pointer, key) in [
            ("/id", r#"{"id":7}"#),
            ("/id", r#"{"schema":{"type":"struct"},"payload":{"id":"7"}}"#),
            ("/id", "\0\0\0\0\x01{\"id\":7}"),
            ("", " 7\n"),
            ("", r#"{"schema":null,"payload":"7"}"#),
        ] {
            assert_eq!(pointed(pointer, key), Ok(Key::text("7").unwrap()), "{key}");
        }
        let shape = crate::key::KeyShape::of(&KeySource::MessageKeyJson("/id").to_string());
        assert_eq!(shape.unwrap().key("7"), Key::text("7"));
    }

    #[test]
    fn a_pointer_that_finds_nothing_names_the_message_key() {
        assert_eq!(
            pointed("/id", "7").unwrap_err(),
            r#"message_key("/id"): missing: no `id` in the message key, which is a number; `message_key("")` reads the whole key"#
        );
        assert!(pointed("", "7 8").unwrap_err().contains("not JSON"));
    }

    #[test]
    fn c02_a_key_of_2_mb_is_rejected() {
        let error = read(vec![b'a'; 2_000_000]).unwrap_err();
        assert_eq!(error.to_string(), "message_key: key too long (2000000 bytes, limit 4096)");
    }

    #[test]
    fn c06_a_null_key_is_reported() {
        let error = KeySource::MessageKey.read(&Message::builder().build()).unwrap_err();
        assert_eq!(error.to_string(), "message_key: null");
    }

    #[test]
    fn c06_an_empty_key_is_reported() {
        assert_eq!(read("").unwrap_err().to_string(), "message_key: empty");
    }
}
