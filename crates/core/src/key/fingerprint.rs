//! Payload hashes, which tell a resent event from another event with the same key.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use handstamp_flow::Fingerprint;
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::canonical::{self, CanonicalError};
use super::cloudevents::http_value;
use super::{ContentMode, KeySource, content_mode};
use crate::format::{Decoded, frame};
use crate::message::Message;

/// Hashes a payload as received and in canonical form. A tombstone gets 0, which a payload is unlikely to hash to.
pub fn fingerprint(key: &KeySource, message: &Message) -> Fingerprint {
    let Some(payload) = message.payload() else { return Fingerprint::new(0, None) };
    let event = if matches!(key, KeySource::CloudEvents) { cloud_event_form(message, payload) } else { None };
    let canonical =
        event.or_else(|| canonical_form(message, payload)).filter(|canonical| canonical != payload);
    Fingerprint::new(hash(payload), canonical.as_deref().map(hash))
}

fn canonical_form(message: &Message, payload: &[u8]) -> Option<Vec<u8>> {
    let json = match message.decoded() {
        // An undeclared payload such as `1.10` may be text or binary data.
        None => Some(frame::json(payload)).filter(|json| frame::is_structured(json))?,
        Some(Decoded::Json(json)) => json,
        Some(Decoded::Protobuf { index, body }) => {
            let index = index.iter().chain(&[u64::MAX]).flat_map(|entry| entry.to_be_bytes());
            return Some(index.chain(body.iter().copied()).collect());
        }
        Some(Decoded::Invalid(_)) => return None,
    };
    json_form(json)
}

fn json_form(json: &[u8]) -> Option<Vec<u8>> {
    match canonical::write(str::from_utf8(json).ok()?, &[]) {
        Ok(canonical) => Some(canonical.into_bytes()),
        // The order of duplicate members decides which one a parser takes, so the text counts as written.
        Err(CanonicalError::Unsupported(_)) => Some(json.to_vec()),
        Err(CanonicalError::Syntax) => None,
    }
}

/// Lists a `CloudEvent`'s attributes and data in a form that is the same in every content mode.
fn cloud_event_form(message: &Message, payload: &[u8]) -> Option<Vec<u8>> {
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
                    let data = BASE64_STANDARD.decode(text()).ok()?;
                    let json = frame::is_structured(&data).then(|| json_form(&data)).flatten();
                    fields.push(("data".into(), json.unwrap_or(data)));
                }
                _ => fields.push((name.into(), text().into())),
            }
        }
    } else {
        fields.push(("data".into(), canonical_form(message, payload).unwrap_or_else(|| payload.to_vec())));
        for (name, value) in &message.headers() {
            match (mode, name.to_ascii_lowercase().split_at_checked(3), value) {
                (ContentMode::Binary, Some((b"ce_", name)), Some(value)) => {
                    fields.push((name.into(), value.into()))
                }
                (ContentMode::HttpBinary, Some((b"ce-", name)), Some(value)) => {
                    fields.push((name.into(), http_value(value)))
                }
                _ => {}
            }
        }
    }
    fields.retain(|(name, _)| name != b"datacontenttype");
    fields.sort_unstable();
    let parts = fields.into_iter().flat_map(<[Vec<u8>; 2]>::from);
    Some(parts.flat_map(|part| (part.len() as u64).to_be_bytes().into_iter().chain(part)).collect())
}

fn hash(bytes: &[u8]) -> i64 {
    let digest: [u8; 32] = Sha256::digest(bytes).into();
    digest.first_chunk().copied().map_or(0, i64::from_be_bytes)
}
