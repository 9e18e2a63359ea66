use std::any;
use std::error::Error;
use std::fmt::Display;
use std::iter;
use std::str::Utf8Error;

use serde::de::IgnoredAny;
use serde_json::error::Category;

use super::HeadersIter;
use crate::format::{appearance, frame};

/// An error decoding a payload for a handler argument or a key.
///
/// Errors reach logs and traces, so they name a place and a type, but never a value. The dead letter has that.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the message has no payload (a tombstone); wrap the extractor in `Option` to accept it")]
    NoPayload,
    #[error("{0}")]
    Format(String),
    #[error("not JSON: {0}")]
    NotJson(String),
    #[error("failed to deserialize JSON as `{wanted}`: {error}")]
    OtherJson { wanted: &'static str, error: String },
    #[error("{0}{1}")]
    WithAdvice(Box<Self>, String),
    #[error("not UTF-8 text: {error}")]
    NotText { error: Utf8Error },
}

impl DecodeError {
    /// Distinguishes invalid JSON from valid JSON that does not deserialize to `T`.
    pub fn json<T>(payload: &[u8], headers: HeadersIter<'_>, error: &serde_json::Error) -> Self {
        match error.classify() {
            Category::Syntax | Category::Eof => Self::not_json(payload, headers, error),
            Category::Data | Category::Io => {
                Self::OtherJson { wanted: any::type_name::<T>(), error: without_values(error) }
            }
        }
    }

    /// Describes invalid JSON. Names the likely format if the first bytes identify it.
    pub(crate) fn not_json(payload: &[u8], headers: HeadersIter<'_>, error: &dyn Display) -> Self {
        let advice = appearance::json_advice(payload, headers);
        Self::NotJson(match (payload, frame::split(payload)) {
            ([], _) => "the payload is empty (0 bytes)".to_owned(),
            (_, Some((id, _))) if advice.is_empty() => {
                format!(
                    "binary data in a schema-registry frame with schema id {id}; for Avro, set `format = avro`"
                )
            }
            ([0xff, 0xfe, ..] | [0xfe, 0xff, ..], _) => {
                "the payload has a UTF-16 byte order mark; send UTF-8".to_owned()
            }
            ([b'{' | b'[', 0, ..] | [0, b'{' | b'[', ..], _) => {
                format!("{error}; the payload looks like UTF-16, and must be UTF-8")
            }
            _ => format!("{error}{advice}"),
        })
    }
}

/// Describes an extractor's error for the sender of `payload`, who knows nothing of the handler's code.
pub fn describe_for_sender(error: &(dyn Error + 'static), payload: &[u8]) -> String {
    let cause = iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
    match (cause.downcast_ref::<DecodeError>(), cause.downcast_ref()) {
        (Some(error), _) => error.for_sender(payload),
        (None, Some(error)) => without_type_names(&without_values(error)),
        (None, None) => cause.to_string(),
    }
}

impl DecodeError {
    fn for_sender(&self, payload: &[u8]) -> String {
        match (self, serde_json::from_slice::<IgnoredAny>(payload)) {
            (Self::WithAdvice(error, _), _) => error.for_sender(payload),
            (Self::OtherJson { error, .. }, _) => without_type_names(error),
            (Self::NotText { error }, _) => format!("the body is not UTF-8: {error}"),
            (Self::NotJson(_), Err(error)) => format!("the body is not JSON: {error}"),
            _ => "the body has the wrong format".to_owned(),
        }
    }
}

/// Describes a JSON error without the value that serde quotes in it. A type's own `Deserialize` keeps its text, but not
/// a string that it quotes.
#[must_use]
pub fn without_values(error: &serde_json::Error) -> String {
    const QUOTING: [&str; 4] = ["invalid type: ", "invalid value: ", "unknown variant ", "unknown field "];
    let text = error.to_string();
    let Some(start) = text.find(['`', '"']).filter(|_| QUOTING.iter().any(|kind| text.starts_with(kind)))
    else {
        let unquoted = text.split_once('"').zip(text.rsplit_once('"'));
        return unquoted
            .map_or_else(|| text.clone(), |((before, _), (_, after))| format!("{before}\"…\"{after}"));
    };
    // The value can contain any text, but it precedes the last of these.
    let end = [", expected ", ", there are no "]
        .iter()
        .filter_map(|next| text.rfind(next))
        .max()
        .unwrap_or(text.len());
    if start < end { [text[..start].trim_end(), &text[end..]].concat() } else { text }
}

/// Removes the part in which serde's derives name a Rust type, such as ", expected struct Order".
fn without_type_names(text: &str) -> String {
    let (text, place) = text.split_at(text.rfind(" at line ").unwrap_or(text.len()));
    let names_type = |part: &str| part.split(' ').any(|word| matches!(word, "struct" | "enum" | "variant"));
    match text.rsplit_once(", expected ") {
        Some((found, expected)) if names_type(expected) => format!("{found}{place}"),
        None if text.contains(" enum ") => format!("a value has no accepted form{place}"),
        _ => format!("{text}{place}"),
    }
}

#[cfg(test)]
mod tests {
    use crate::error::BoxError;
    use crate::key::Key;
    use crate::message::{FromMessage, Json, Message, Payload, Text};

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Deposit {
        account_id: i64,
    }

    fn read<T: FromMessage>(payload: impl AsRef<[u8]>) -> Result<T, String> {
        from(&Message::builder().payload(payload).build())
    }

    fn from<T: FromMessage>(message: &Message) -> Result<T, String> {
        T::from_message(message, &Key::text("evt-1").unwrap()).map_err(|error| error.to_string())
    }

    fn reason(payload: impl AsRef<[u8]>) -> String {
        read::<Json<Deposit>>(payload).unwrap_err()
    }

    #[test]
    fn a_sender_is_told_nothing_about_the_code() {
        #[derive(Debug, serde::Deserialize)]
        enum Plan {
            Free {},
        }
        #[derive(Debug, serde::Deserialize)]
        #[serde(untagged)]
        enum Either {
            Empty,
        }
        #[derive(Debug, serde::Deserialize)]
        struct Flat {
            #[serde(flatten, rename = "plan")]
            _plan: Plan,
        }
        fn told<T: serde::de::DeserializeOwned + Send + std::fmt::Debug>(payload: &[u8]) -> String {
            let message = Message::builder().payload(payload).build();
            let error = Json::<T>::from_message(&message, &Key::text("a").unwrap()).unwrap_err();
            super::describe_for_sender(&*error, payload)
        }
        for (text, expected) in [
            (told::<Deposit>(b"{}"), "missing field `account_id` at line 1 column 2"),
            (told::<Deposit>(b"7"), "invalid type: integer at line 1 column 1"),
            (told::<Deposit>(b"[]"), "invalid length 0 at line 1 column 2"),
            (told::<Deposit>(b""), "the body is not JSON: EOF while parsing a value at line 1 column 0"),
            (told::<Deposit>(b"\0\0\0\0\x2a\x02"), "the body is not JSON: expected value at line 1 column 1"),
            (told::<Plan>(br#"{"Free":7}"#), "invalid type: integer at line 1 column 9"),
            (told::<Plan>(br#""Paid""#), "unknown variant, expected `Free` at line 1 column 6"),
            (told::<Flat>(b"{}"), "a value has no accepted form at line 1 column 2"),
            (told::<Either>(b"7"), "a value has no accepted form"),
        ] {
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn c12_a_tombstone_is_none() {
        assert_eq!(from::<Option<Json<Deposit>>>(&Message::builder().build()), Ok(None));
    }

    #[test]
    fn a_result_extractor_receives_the_error() {
        let read = read::<Result<Json<Deposit>, BoxError>>("{}").unwrap();
        assert!(read.unwrap_err().to_string().contains("missing field `account_id`"));
    }

    #[test]
    fn a_tuple_extracts_each_value() {
        let read = read::<(Text, Json<Deposit>)>(r#"{"account_id":7}"#).unwrap();
        assert_eq!(read, (Text(r#"{"account_id":7}"#.into()), Json(Deposit { account_id: 7 })));
    }

    #[test]
    fn c12_an_empty_payload_is_not_none() {
        let error = read::<Option<Json<Deposit>>>("").unwrap_err();
        assert_eq!(error, "not JSON: the payload is empty (0 bytes)");
    }

    #[test]
    fn c12_a_tombstone_is_reported_where_a_payload_is_needed() {
        let tombstone = Message::builder().build();
        let reasons = [
            from::<Json<Deposit>>(&tombstone).unwrap_err(),
            from::<Text>(&tombstone).unwrap_err(),
            from::<Payload>(&tombstone).unwrap_err(),
        ];
        assert_eq!(
            reasons,
            ["the message has no payload (a tombstone); wrap the extractor in `Option` to accept it"; 3]
        );
    }

    #[test]
    fn c13_registry_framing_is_recognised() {
        assert_eq!(
            reason(b"\x00\x00\x00\x00\x2a\x02\x06abc"),
            "not JSON: binary data in a schema-registry frame with schema id 42; for Avro, set `format = avro`"
        );
    }

    #[test]
    fn c13_one_zero_byte_is_not_shown() {
        assert_eq!(reason([0]), "not JSON: expected value at line 1 column 1");
    }

    #[test]
    fn c13_a_utf_8_byte_order_mark_is_skipped_and_others_are_named() {
        assert_eq!(read("\u{feff}{\"account_id\":7}"), Ok(Json(Deposit { account_id: 7 })));
        let reasons = [b"\xff\xfe{\0}\0", b"\xfe\xff\0{\0}"].map(reason);
        assert!(reasons.iter().all(|reason| reason.contains("byte order mark; ")), "{reasons:?}");
        let reasons = [b"{\0}\0", b"\0{\0}"].map(reason);
        assert!(reasons.iter().all(|reason| reason.contains("looks like UTF-16")), "{reasons:?}");
    }

    #[test]
    fn c13_raw_bytes_are_passed_unchanged() {
        let framed = b"\x00\x00\x00\x00\x2a\x02\x06abc";
        assert_eq!(read(framed), Ok(Payload(framed[..].into())));
    }

    #[test]
    fn a_type_mismatch_is_not_a_syntax_error() {
        let reason = reason("{}");
        assert!(reason.starts_with("failed to deserialize JSON as `"), "{reason}");
        assert!(reason.ends_with("::Deposit`: missing field `account_id` at line 1 column 2"), "{reason}");
    }

    #[test]
    fn c08_a_repeated_field_is_a_decode_error() {
        let reason = reason(r#"{"account_id":1,"account_id":2}"#);
        assert!(reason.contains("duplicate field `account_id`"), "{reason}");
    }

    #[test]
    fn text_that_is_not_utf_8_is_not_shown() {
        assert_eq!(
            read::<Text>(b"a\xc3\x28").unwrap_err(),
            "not UTF-8 text: invalid utf-8 sequence of 1 bytes from index 1"
        );
    }

    #[test]
    fn an_empty_payload_is_an_empty_text() {
        assert_eq!(read(""), Ok(Text(String::new())));
    }
}
