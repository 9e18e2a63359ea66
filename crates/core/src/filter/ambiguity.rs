//! Detects a message that a filter rejects only because it looks in the wrong place.

use super::nested::{self, Nested};
use super::{Filter, JsonScalar};
use crate::excerpt::Excerpt;
use crate::key::{JsonLookup, KeySource, descend, resolve_pointer};
use crate::message::Message;
use crate::wrapper;

const EXPECTED: &str = "the expected value";

impl Filter {
    /// Returns why the filter may have rejected a message without understanding it. A queue deletes what is rejected.
    ///
    /// That is so if the filter could match, had it found the missing values elsewhere in the message.
    pub fn ambiguity(&self, message: &Message) -> Option<String> {
        let mut comparisons = Vec::new();
        self.comparisons(&mut comparisons);
        comparisons.retain(|source| matches!(source, KeySource::Json(_)));
        let is_recognised = comparisons.iter().any(|source| is_found(source, message));
        let mut reason = None;
        if self.could_be(true, message, is_recognised, &mut reason) { reason } else { None }
    }

    /// Returns whether the filter could give `result`, and sets `reason` if that takes a value from elsewhere.
    ///
    /// If the filter has recognised the message, its unreadable parts are attachments and not the event.
    fn could_be(
        &self,
        result: bool,
        message: &Message,
        is_recognised: bool,
        reason: &mut Option<String>,
    ) -> bool {
        let (source, expected) = match *self {
            Self::Everything => return result,
            // A function may panic or be misled by a wrapper, so it is not called again.
            Self::With(_) => return true,
            Self::Not(inner) => return inner.could_be(!result, message, is_recognised, reason),
            Self::All(filters) | Self::Any(filters) => {
                if matches!(self, Self::All(_)) == result {
                    return filters
                        .iter()
                        .all(|filter| filter.could_be(result, message, is_recognised, reason));
                }
                // Alternatives often name several places for one value, of which a message has one.
                let mut places = Vec::new();
                self.comparisons(&mut places);
                let is_recognised = is_recognised || places.iter().any(|source| is_found(source, message));
                // No short circuit, because a later alternative may have the reason.
                let mut could = false;
                for filter in filters {
                    could |= filter.could_be(result, message, is_recognised, reason);
                }
                return could;
            }
            Self::Header(name, text) => (KeySource::Header(name), JsonScalar::Text(text)),
            Self::HttpHeader(name, text) => (KeySource::HttpHeader(name), JsonScalar::Text(text)),
            Self::Json(pointer, scalar) => (KeySource::Json(pointer), scalar),
        };
        if self.matches(message).unwrap_or(false) == result {
            return true;
        }
        // SNS's own `Type` or `Subject` can hide the event's.
        if !result || (is_found(&source, message) && !wrapper::is_sns(message)) {
            return false;
        }
        let found = match source {
            KeySource::Json(pointer) => in_payload(pointer, expected, message, is_recognised),
            KeySource::Header(name) | KeySource::HttpHeader(name) => embedded_header(name, expected, message),
            _ => None,
        };
        let Some(found) = found else { return false };
        *reason = Some(format!("{source}: {found}"));
        true
    }
}

fn is_found(source: &KeySource, message: &Message) -> bool {
    match source {
        KeySource::Json(pointer) => matches!(resolve_pointer(pointer, message), Ok(JsonLookup::Value(_))),
        _ => source.with_header(message, |_| ()) != Ok(None),
    }
}

/// Returns why the payload may have the expected value, although `pointer` does not lead to it.
fn in_payload(pointer: &str, expected: JsonScalar, message: &Message, is_recognised: bool) -> Option<String> {
    let lookup = resolve_pointer(pointer, message).ok()?;
    let payload = message.json_bytes().ok()?.trim_ascii_start();
    let is_index = pointer.split('/').nth(1).is_some_and(|token| token.parse::<usize>().is_ok());
    if let JsonLookup::Missing(missing) = lookup
        && !(is_recognised || payload.starts_with(b"{") || (is_index && payload.starts_with(b"[")))
    {
        return Some(missing.to_string());
    }
    // A null on the way says that there is no such value, as in the `after` of a deleted row.
    let mut parents =
        pointer.rmatch_indices('/').map(|(end, _)| &pointer[..end]).filter(|parent| !parent.is_empty());
    let is_recognised = is_recognised
        || str::from_utf8(payload)
            .is_ok_and(|json| parents.any(|parent| descend(json, parent) == Some("null")));
    let (path, content) = nested::find(payload, &|document| match document {
        Nested::Json(json) if !is_recognised && nested::is_reference(json) => Some("a reference to S3"),
        Nested::Json(json) => expected.is(descend(json, pointer)?).then_some(EXPECTED),
        Nested::Unreadable(kind) => (!is_recognised).then_some(kind),
    })?;
    Some(describe("the payload", &path, content))
}

/// Looks for a header that the sender put in the payload, or in the JSON of another header.
fn embedded_header(name: &str, expected: JsonScalar, message: &Message) -> Option<String> {
    if wrapper::has_sns_attribute(message, name) {
        return Some("missing".to_owned());
    }
    // An envelope may keep a header's value in a list, or in an object beside its type.
    let holds = |json: &str| expected.is(json) || nested::children(json).any(|(_, value)| expected.is(value));
    let search = |place: &str, bytes: &[u8]| {
        let (path, content) = nested::find(bytes, &|document| match document {
            Nested::Json(json) => nested::children(json)
                .any(|(member, value)| member.eq_ignore_ascii_case(name) && holds(value))
                .then_some(EXPECTED),
            Nested::Unreadable(_) => None,
        })?;
        Some(describe(place, &path, content))
    };
    search("the payload", message.json_bytes().unwrap_or_default()).or_else(|| {
        message
            .iter_headers()
            .find_map(|(header, value)| search(&format!("the header {}", Excerpt::text(header)), value?))
    })
}

fn describe(place: &str, path: &str, content: &str) -> String {
    let inside =
        if path.is_empty() { String::new() } else { format!(" in {}", Excerpt::text(path.as_bytes())) };
    format!(
        "no match, but {place} has {content}{inside}; correct `when`, or send the event without its wrapper"
    )
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};

    use super::*;

    const PAID: Filter = Filter::Json("/type", JsonScalar::Text("paid"));
    const LIVE: Filter = Filter::Json("/live", JsonScalar::Bool(true));
    const SHOP: Filter = Filter::Header("from", "shop");
    const BANK: Filter = Filter::Header("from", "bank");
    const SNS: &str = r#"{"Type":"Notification","TopicArn":"t","Message":"{\"type\":\"paid\",\"Type\":\"paid\"}","MessageAttributes":{"kind":{}}}"#;

    fn ambiguity(filter: Filter, payload: &str) -> Option<String> {
        let message = Message::builder()
            .header("from", "shop")
            .header("all", r#"{"tenant":"a"}"#)
            .payload(payload)
            .build();
        assert_eq!(filter.matches(&message), Ok(false), "{payload}");
        filter.ambiguity(&message)
    }

    fn nservicebus(body: impl AsRef<[u8]>) -> String {
        format!(
            r#"{{"Headers":{{"kind":"paid"}},"Body":"{}","S3BodyKey":null}}"#,
            BASE64_STANDARD.encode(body)
        )
    }

    #[test]
    fn a_wanted_event_is_found_in_any_wrapper() {
        let url_safe = BASE64_URL_SAFE_NO_PAD.encode(r#"{"type":"paid","a":"???>>>"}"#);
        for (payload, reason) in [
            (SNS.to_owned(), "`/Message`"),
            (r#"{"a": [1, {"b": {"type": "paid"}}]}"#.to_owned(), "`/a/1/b`"),
            (format!(r#"{{"a":"{url_safe}"}}"#), "`/a`"),
            (nservicebus("\u{feff}{\"type\":\"paid\"}"), "the expected value in `/Body`"),
            (nservicebus(SNS), "`/Body/Message`"),
            (nservicebus("<?xml version=\"1.0\"?><Paid/>"), "XML in `/Body`"),
            (nservicebus(b"\x1f\x8b\x08\0"), "gzip in `/Body`"),
            (nservicebus("<Paid/>"), "XML in `/Body`"),
            (nservicebus(b"\x0a\x04paid\x10\x05"), "binary data in `/Body`"),
            (nservicebus(b"\x0a\x10order-1234567890"), "binary data in `/Body`"),
            (nservicebus((130..=255).collect::<Vec<u8>>()), "binary data in `/Body`"),
            (nservicebus([7; 16]), "binary data in `/Body`"),
            (format!(r#"{{"id":7,"blob":"{}"}}"#, BASE64_STANDARD.encode([7; 64])), "binary data in `/blob`"),
            (format!("{}1{}", r#"{"a":"#.repeat(100), "}".repeat(100)), "deeply nested"),
            (r#"[{"type":"paid"}]"#.to_owned(), "an array"),
            ("7".to_owned(), "a number"),
            ("null".to_owned(), "null"),
        ] {
            let found = ambiguity(PAID, &payload).unwrap_or_default();
            assert!(found.contains(reason), "{payload}: {found}");
        }
        assert!(ambiguity(Filter::Json("/Type", JsonScalar::Text("paid")), SNS).is_some());
    }

    #[test]
    fn a_reference_to_the_body_is_not_filtered() {
        let pointer = r#"{"s3BucketName":"b","s3Key":"k"}"#;
        let typed = format!(r#"["software.amazon.payloadoffloading.PayloadS3Pointer",{pointer}]"#);
        let wrapped = serde_json::json!({ "Message": typed }).to_string();
        for (payload, is_ambiguous) in [
            (pointer, true),
            (typed.as_str(), true),
            (wrapped.as_str(), true),
            (r#"{"Headers":{},"Body":"","S3BodyKey":"k"}"#, true),
            (r#"{"Headers":{},"Body":"e30=","S3BodyKey":""}"#, false),
            (r#"{"s3BucketName":"b","s3Key":"k","user":1}"#, false),
            (r#"{"type":"sent","file":{"s3BucketName":"b","s3Key":"k"}}"#, false),
        ] {
            assert_eq!(ambiguity(PAID, payload).is_some(), is_ambiguous, "{payload}");
        }
    }

    #[test]
    fn other_events_are_filtered() {
        for payload in [
            "{}",
            r#"{"node_id":"MDQ6VXNlcjE=","user":"x7Kp2mQv9RtYb3Lw8ZcN5dHf1JsA"}"#,
            format!(r#"{{"sha512":"{}"}}"#, "9f".repeat(64)).as_str(),
            r#"{"type":"x","data":{"type":"paid"}}"#,
            r#"{"status":"paid","user":{"type":"x"}}"#,
            r#"{"signature":"a6e4EJ2tEdGAtADAT9QwyA==","html":"<p>paid</p>","note":"{"}"#,
            nservicebus(r#"{"type":"sent"}"#).as_str(),
        ] {
            assert_eq!(ambiguity(PAID, payload), None, "{payload}");
        }
    }

    #[test]
    fn the_whole_condition_decides() {
        let wrapped = r#"{"a":{"type":"paid"}}"#;
        for (filter, payload, is_ambiguous) in [
            (Filter::All(&[SHOP, PAID]), wrapped, true),
            (Filter::All(&[SHOP, PAID]), "[]", true),
            (Filter::All(&[PAID, BANK]), wrapped, false),
            (Filter::All(&[PAID, LIVE]), wrapped, false),
            (Filter::All(&[PAID, Filter::Not(&LIVE)]), wrapped, true),
            (Filter::All(&[PAID, LIVE]), r#"{"type":"paid","invoice":"<?xml"}"#, false),
            (Filter::Any(&[LIVE, PAID]), wrapped, true),
            (Filter::Any(&[BANK, PAID]), "[]", false),
        ] {
            assert_eq!(ambiguity(filter, payload).is_some(), is_ambiguous, "{filter:?} on {payload}");
        }
    }

    #[test]
    fn a_header_is_found_in_the_payload_or_in_another_header() {
        for payload in [SNS, nservicebus("").as_str(), r#"{"a":{"Kind":["paid"]}}"#] {
            assert!(ambiguity(Filter::Header("kind", "paid"), payload).is_some(), "{payload}");
            assert_eq!(ambiguity(Filter::Header("other", "paid"), payload), None, "{payload}");
        }
        assert!(ambiguity(Filter::Header("tenant", "a"), "text").unwrap().contains("the header `all`"));
        assert_eq!(ambiguity(Filter::Header("tenant", "b"), "text"), None);
    }
}
