use std::fmt::{self, Write};

use super::field::{Field, Literal};
use super::{KeySource, cloudevents, debezium};

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "{}", Field::Header(name)),
            Self::Json(pointer) => write!(f, "{}", Field::Json(pointer)),
            Self::HttpHeader(name) => write!(f, "{}", Field::HttpHeader(name)),
            Self::ContentHash([]) => f.write_str("content_hash"),
            Self::ContentHash(ignored) => {
                // Sort the pointers, because their order does not affect the key.
                let mut ignored: Vec<String> =
                    ignored.iter().map(|pointer| Literal(pointer).to_string()).collect();
                ignored.sort();
                write!(f, "content_hash(ignore = [{}])", ignored.join(", "))
            }
            Self::MessageKey => f.write_str("message_key"),
            Self::MessageKeyJson(pointer) => write!(f, "message_key({})", Literal(pointer)),
            Self::MessageId => f.write_str("message_id"),
            Self::CloudEvents => f.write_str(cloudevents::NAME),
            Self::Debezium => f.write_str(debezium::NAME),
            Self::Position => f.write_str("position"),
            Self::Uuid(inner) => write!(f, "uuid({inner})"),
            Self::Unquoted(inner) => write!(f, "unquoted({inner})"),
            Self::With(function) => write!(f, "with({})", function.path),
            Self::Composite([only]) => write!(f, "({only},)"),
            Self::Composite(parts) => {
                for (index, part) in parts.iter().enumerate() {
                    write!(f, "{}{part}", if index == 0 { "(" } else { ", " })?;
                }
                f.write_char(')')
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{Key, KeyFunction};

    /// Existing databases contain these definitions. Do not change the expected text: every consumer with such a key
    /// would be rejected at startup.
    #[track_caller]
    fn pinned(source: KeySource, definition: &str) {
        assert_eq!(source.to_string(), definition);
    }

    #[test]
    fn definitions_read_as_written_in_the_attribute() {
        pinned(KeySource::Header("event_id"), r#"header("event_id")"#);
        pinned(KeySource::Json("/data/id"), r#"json("/data/id")"#);
        pinned(KeySource::HttpHeader("X-Id"), r#"http_header("X-Id")"#);
        pinned(KeySource::MessageKey, "message_key");
        pinned(KeySource::MessageKeyJson("/id"), r#"message_key("/id")"#);
        pinned(KeySource::MessageId, "message_id");
        pinned(KeySource::CloudEvents, "cloudevents");
        pinned(KeySource::Debezium, "debezium");
        pinned(KeySource::Position, "position");
        pinned(KeySource::ContentHash(&[]), "content_hash");
        pinned(KeySource::With(KeyFunction { path: "my::path", read: |_| Key::text("x") }), "with(my::path)");
    }

    #[test]
    fn the_order_of_ignored_pointers_does_not_matter() {
        let definition = r#"content_hash(ignore = ["/sent/at", "/trace_id"])"#;
        pinned(KeySource::ContentHash(&["/sent/at", "/trace_id"]), definition);
        pinned(KeySource::ContentHash(&["/trace_id", "/sent/at"]), definition);
    }

    #[test]
    fn definitions_nest_as_written_in_the_attribute() {
        pinned(KeySource::Uuid(&KeySource::Header("event_id")), r#"uuid(header("event_id"))"#);
        pinned(
            KeySource::Composite(&[KeySource::Header("doc"), KeySource::Json("/line")]),
            r#"(header("doc"), json("/line"))"#,
        );
        pinned(KeySource::Uuid(&KeySource::Unquoted(&KeySource::MessageKey)), "uuid(unquoted(message_key))");
        pinned(KeySource::Composite(&[KeySource::MessageKey]), "(message_key,)");
    }

    #[test]
    fn definitions_stay_on_one_line_and_keep_their_quotes() {
        pinned(KeySource::Header("a\"b\\c\né"), r#"header("a\"b\\c\u{a}é")"#);
    }
}
