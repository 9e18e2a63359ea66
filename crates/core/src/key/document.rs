use std::fmt::Display;

use super::KeyError;
use crate::message::{DecodeError, Message};

/// A message's payload or key as JSON text. A payload's syntax is not validated until it is parsed.
#[derive(Clone, Copy)]
pub(super) struct Document<'a> {
    text: &'a str,
    message: &'a Message,
    is_key: bool,
}

impl<'a> Document<'a> {
    pub(super) fn of(message: &'a Message) -> Result<Self, KeyError> {
        let payload = message.json_bytes().map_err(|error| match error {
            DecodeError::NoPayload => KeyError::new("the payload is null (a tombstone)"),
            error => KeyError::new(error.to_string()),
        })?;
        let text = std::str::from_utf8(payload).map_err(|error| not_json(payload, message, &error))?;
        Ok(Self { text, message, is_key: false })
    }

    pub(super) fn of_key(message: &'a Message) -> Result<Self, KeyError> {
        Ok(Self { text: message.key_json().map_err(KeyError::new)?, message, is_key: true })
    }

    pub(super) fn text(self) -> &'a str {
        self.text
    }

    /// Returns what an error calls the document.
    pub(super) fn name(self) -> &'static str {
        if self.is_key { "the message key" } else { "the payload" }
    }

    /// Returns the advice to append to an error about a missing member, or nothing.
    pub(super) fn advice(self) -> String {
        match (self.is_key, self.text.as_bytes()) {
            (false, _) => self.message.format_advice(),
            (true, [b'"' | b'-' | b'0'..=b'9', ..]) => {
                r#"; `message_key("")` reads the whole key"#.to_owned()
            }
            (true, _) => String::new(),
        }
    }

    /// Converts a parser error to a `KeyError`.
    pub(super) fn not_json(self, error: &dyn Display) -> KeyError {
        not_json(self.text.as_bytes(), self.message, error)
    }
}

fn not_json(payload: &[u8], message: &Message, error: &dyn Display) -> KeyError {
    KeyError::new(DecodeError::not_json(payload, message.iter_headers(), error).to_string())
}
