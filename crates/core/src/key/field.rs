//! The single values that keys, filters and versions read from a message.

use std::fmt::{self, Write as _};

use super::{Key, KeyError, header, json};
use crate::message::Message;

/// One header or one JSON value. Its errors start with its definition.
#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    Header(&'a str),
    /// A header with a case-insensitive name.
    HttpHeader(&'a str),
    Json(&'a str),
}

impl Field<'_> {
    pub(crate) fn read(self, message: &Message) -> Result<Key, KeyError> {
        match self {
            Self::Header(name) => header::read(name, message),
            Self::HttpHeader(name) => header::read_in_any_case(name, message),
            Self::Json(pointer) => json::read(pointer, message),
        }
        .map_err(|error| error.at(&self))
    }

    /// Calls `read` with the header's value. Returns `None` if it is missing or null, or if this field is no header.
    ///
    /// # Errors
    /// Fails if the header is repeated with different values.
    pub(crate) fn with_header<'m, T>(
        self,
        message: &'m Message,
        read: impl FnOnce(&'m [u8]) -> T,
    ) -> Result<Option<T>, KeyError> {
        let value = match self {
            Self::Header(name) => {
                header::with_single(header::exactly(name), message, |value| value.map(read))
            }
            Self::HttpHeader(name) => {
                header::with_single(header::in_any_case(name), message, |value| value.map(read))
            }
            Self::Json(_) => Ok(None),
        };
        Ok(value.map_err(|error| error.at(&self))?.flatten())
    }

    /// Returns the header's value as text, or `None` if it is missing or null.
    ///
    /// # Errors
    /// Fails if the header is repeated with different values, or is not UTF-8.
    pub(crate) fn header_text(self, message: &Message) -> Result<Option<String>, KeyError> {
        let text = |value: &[u8]| header::text(value).map(str::to_owned);
        self.with_header(message, text)?.transpose().map_err(|error| error.at(&self))
    }
}

/// Formats the field in attribute syntax. Key definitions contain this text, so it must not change.
impl fmt::Display for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header({})", Literal(name)),
            Self::HttpHeader(name) => write!(f, "http_header({})", Literal(name)),
            Self::Json(pointer) => write!(f, "json({})", Literal(pointer)),
        }
    }
}

/// Formats a string literal. `{:?}` is unsuitable because its escaping depends on the compiler's Unicode tables, and
/// the worker rejects a changed key definition at startup.
pub(crate) struct Literal<'a>(pub(crate) &'a str);

impl fmt::Display for Literal<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for char in self.0.chars() {
            match char {
                '"' | '\\' => write!(f, "\\{char}")?,
                char if char.is_control() => write!(f, "{}", char.escape_unicode())?,
                char => f.write_char(char)?,
            }
        }
        f.write_char('"')
    }
}
