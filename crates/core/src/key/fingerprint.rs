//! Payload hashes, which tell a resent event from another event with the same key.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use handstamp_flow::Fingerprint;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::canonical::{self, CanonicalError};
use super::{ContentMode, KeySource, content_mode, is_json};
use crate::format::{Decoded, frame};
use crate::message::Message;

const CONTENT_TYPE: &[u8] = b"datacontenttype";

/// Hashes a payload as received and in canonical form. A tombstone gets 0, which a payload is unlikely to hash to.
pub fn fingerprint(key: &KeySource, message: &Message) -> Fingerprint {
    let event = if matches!(key, KeySource::CloudEvents) { cloud_event_form(message) } else { None };
    let Some(payload) = message.payload() else { return Fingerprint::new(0, event.as_deref().map(hash)) };
    let canonical =
        event.or_else(|| canonical_form(message)).or_else(|| message.decompressed().map(Vec::from));
    let canonical = canonical.filter(|canonical| canonical != payload);
    Fingerprint::new(hash(payload), canonical.as_deref().map(hash))
}

fn canonical_form(message: &Message) -> Option<Vec<u8>> {
    let json = match message.decoded() {
        // An undeclared payload such as `1.10` may be text or binary data.
        None => message.json_bytes().ok().filter(|json| frame::is_structured(json))?,
        Some(Decoded::Json(json)) => json,
        Some(Decoded::Protobuf { index, body }) => {
            let index = index.iter().chain(&[u64::MAX]).flat_map(|entry| entry.to_be_bytes());
            return Some(index.chain(body.iter().copied()).collect());
        }
        Some(Decoded::Invalid(_)) => return None,
    };
    json_form(json)
}

pub(super) fn json_form(json: &[u8]) -> Option<Vec<u8>> {
    match canonical::write(str::from_utf8(json).ok()?, &[]) {
        Ok(canonical) => Some(canonical.into_bytes()),
        // The order of duplicate members decides which one a parser takes, so the text counts as written.
        Err(CanonicalError::Unsupported(_)) => Some(json.to_vec()),
        Err(CanonicalError::Syntax) => None,
    }
}

/// Returns the canonical form of bytes that may be a JSON object or array.
fn bytes_form(data: Vec<u8>) -> Vec<u8> {
    frame::is_structured(&data).then(|| json_form(&data)).flatten().unwrap_or(data)
}

/// Lists a `CloudEvent`'s attributes and data in a form that is the same in every content mode.
fn cloud_event_form(message: &Message) -> Option<Vec<u8>> {
    let mode = content_mode(message).ok()?;
    let mut fields: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
    if mode == ContentMode::Structured {
        let event = canonical::write(str::from_utf8(message.json_bytes().ok()?).ok()?, &[]).ok()?;
        for (name, value) in serde_json::from_str::<BTreeMap<String, &RawValue>>(&event).ok()? {
            let text = || serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned());
            match (name.as_str(), value.get()) {
                (_, "null") => {}
                ("data", json) => fields.push((name.into(), json.into())),
                ("data_base64", _) => {
                    fields.push(("data".into(), bytes_form(BASE64_STANDARD.decode(text()).ok()?)));
                }
                _ => fields.push((name.into(), text().into())),
            }
        }
    } else {
        let payload = message.payload().unwrap_or_default();
        fields.push(("data".into(), canonical_form(message).unwrap_or_else(|| payload.to_vec())));
        for (name, value) in message.iter_headers() {
            match (mode, value) {
                (_, Some(value)) if name.eq_ignore_ascii_case(b"content-type") => {
                    fields.push((CONTENT_TYPE.into(), value.into()));
                }
                (ContentMode::Binary(binding), Some(value)) => fields.extend(binding.attribute(name, value)),
                _ => {}
            }
        }
    }
    let is_json = fields.iter().find(|(name, _)| name == CONTENT_TYPE).map(|(_, value)| is_json(value));
    if let Some((is_json, (_, data))) = is_json.zip(fields.iter_mut().find(|(name, _)| name == b"data")) {
        let form = if is_json {
            // Only the content type shows that a string or a number is JSON.
            (!frame::is_structured(data)).then(|| json_form(data)).flatten()
        } else {
            // Structured mode quotes text, and so does Python's SDK in binary mode.
            serde_json::from_slice::<String>(data).ok().map(|text| bytes_form(text.into()))
        };
        if let Some(form) = form {
            *data = form;
        }
    }
    fields.retain(|(name, value)| name != CONTENT_TYPE && !(name == b"data" && value.is_empty()));
    fields.sort_unstable();
    let parts = fields.into_iter().flat_map(<[Vec<u8>; 2]>::from);
    Some(parts.flat_map(|part| (part.len() as u64).to_be_bytes().into_iter().chain(part)).collect())
}

pub(super) fn hash(bytes: &[u8]) -> i64 {
    let digest: [u8; 32] = Sha256::digest(bytes).into();
    digest.first_chunk().copied().map_or(0, i64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;
    use crate::message::MessageBuilder;

    fn collide(a: &str, b: &str) -> bool {
        let [a, b] =
            [a, b].map(|text| fingerprint(&KeySource::MessageKey, &Message::builder().payload(text).build()));
        a.collides_with(b)
    }

    #[test]
    fn spelling_does_not_matter() {
        assert!(!collide(r#"{"a":[1.50,-0,"\u00e9\/"],"b":1e2}"#, r#" {"b":100, "a":[1.5,0,"é/"]}"#));
    }

    #[test]
    fn a_cloud_event_without_json_data_is_the_same_in_both_modes() {
        let read = |samples: &str| {
            let forms: [(BTreeMap<String, String>, Option<String>); 2] =
                serde_json::from_str(samples).unwrap();
            forms.map(|(headers, body)| {
                let event =
                    headers.iter().fold(Message::builder(), |event, (name, value)| event.header(name, value));
                fingerprint(
                    &KeySource::CloudEvents,
                    &body.into_iter().fold(event, MessageBuilder::payload).build(),
                )
            })
        };
        let text = include_str!("../../../../tests/external/producers/samples/cloudevents_text.json");
        let empty = include_str!("../../../../tests/external/producers/samples/cloudevents_empty.json");
        let unquoted =
            text.replacen(r#""\"<deposit note=\\\"caf\\u00e9\\\"/>\"""#, r#""<deposit note=\"café\"/>""#, 1);
        assert_ne!(unquoted, text);
        for [binary, structured] in [text, &unquoted, empty].map(read) {
            assert!(!binary.collides_with(structured));
        }
        for other in [&text.replace("note", "memo"), empty] {
            assert!(read(other).iter().all(|other| other.collides_with(read(text)[1])));
        }
    }

    #[test]
    fn a_cloud_event_with_a_json_scalar_is_the_same_in_both_modes() {
        let event = |content_type| Message::builder().header("content-type", content_type);
        let read = |event: MessageBuilder| fingerprint(&KeySource::CloudEvents, &event.build());
        let binary = |content_type, data: &str| {
            read(event(content_type).header("ce_id", "1").header("ce_source", "/a").payload(data))
        };
        for (data, body) in [(r#""é""#, "\"\\u00e9\"\n"), ("1.5", "1.50\r\n"), ("true", " true")] {
            let json =
                format!(r#"{{"id":"1","source":"/a","datacontenttype":"application/json","data":{data}}}"#);
            let structured = read(event("application/cloudevents+json").payload(json));
            assert!(!binary("application/json", body).collides_with(structured), "{data}");
            let encoded = format!(
                r#"{{"id":"1","source":"/a","datacontenttype":"application/json","data_base64":"{}"}}"#,
                BASE64_STANDARD.encode(body)
            );
            assert!(!read(event("application/cloudevents+json").payload(encoded)).collides_with(structured));
            assert!(binary("application/json", r#""other""#).collides_with(structured), "{data}");
        }
        assert!(binary("text/plain", "1.5").collides_with(binary("text/plain", "1.50")));
    }

    #[test]
    fn every_difference_in_value_collides() {
        for [a, b] in [
            ["[9007199254740992]", "[9007199254740993]"],
            ["[0.1]", "[0.10000000000000001]"],
            ["[1]", r#"["1"]"#],
            ["[1,2]", "[2,1]"],
            ["[1 2]", "[12]"],
            ["[1] a", "[1] b"],
            ["{}", r#"{"a":null}"#],
            [r#"{"a":1,"a":2}"#, r#"{"a":2,"a":1}"#],
            [r#"{"a":1,"a":2}"#, r#"{"a":2}"#],
            [r#"["\ud800"]"#, r#"["\ud801"]"#],
            ["1.1", "1.10"],
            ["\0\0\0\0\x01{x", "\0\0\0\0\x02{x"],
        ] {
            assert!(collide(a, b), "{a} {b}");
        }
    }

    fn value() -> impl Strategy<Value = Value> {
        const TEXT: &str = "[a,:\"\\\\\n\u{1}é😀\u{fb33}]{0,3}";
        let leaf = prop_oneof![
            any::<Option<bool>>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            TEXT.prop_map(Value::from),
        ];
        leaf.prop_recursive(4, 32, 4, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::vec((TEXT, inner), 0..4).prop_map(Value::from_iter),
            ]
        })
    }

    /// Serializes a value with its members in reverse order.
    fn reversed(value: &Value) -> String {
        let member = |(name, value): (&String, _)| format!("{} : {}", Value::from(&**name), reversed(value));
        match value {
            Value::Object(members) => {
                format!("{{ {} }}", members.iter().rev().map(member).collect::<Vec<_>>().join(" ,\n"))
            }
            Value::Array(items) => {
                format!("[ {} ]", items.iter().map(reversed).collect::<Vec<_>>().join("\t,"))
            }
            scalar => scalar.to_string(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, ..crate::seeded() })]

        #[test]
        fn the_canonical_form_keeps_the_value_and_nothing_else(value in value()) {
            let form = json_form(reversed(&value).as_bytes()).unwrap();
            prop_assert_eq!(&serde_json::from_slice::<Value>(&form).unwrap(), &value);
            prop_assert_eq!(json_form(value.to_string().as_bytes()), Some(form));
        }

        #[test]
        fn the_parser_agrees_with_serde_on_damaged_json(value in value(), at: prop::sample::Index, byte in 0_u8..128) {
            let mut json = value.to_string().into_bytes();
            *at.get_mut(&mut json) = byte;
            let json = String::from_utf8_lossy(&json);
            let is_json = serde_json::from_str::<&RawValue>(&json).is_ok();
            match canonical::write(&json, &[]) {
                Ok(_) => prop_assert!(is_json),
                Err(CanonicalError::Syntax) => prop_assert!(!is_json),
                Err(CanonicalError::Unsupported(_)) => {}
            }
        }
    }
}
