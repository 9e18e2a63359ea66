//! A `CloudEvent`'s attributes and data, in a form that is the same in every content mode.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::value::RawValue;

use super::fingerprint::{canonical_form, hash, json_form, without_members};
use super::{ContentMode, Spelling, canonical, content_mode, is_json};
use crate::format::frame;
use crate::message::Message;

const CONTENT_TYPE: &[u8] = b"datacontenttype";

/// The attributes that describe a delivery or an encoding. The last four are Dapr's.
const OF_DELIVERY: [&str; 12] = [
    "time",
    "recordedtime",
    "expirytime",
    "specversion",
    "dataschema",
    "traceparent",
    "tracestate",
    "baggage",
    "traceid",
    "pubsubname",
    "topic",
    "expiration",
];

/// Names and values, sorted.
pub(super) struct CloudEventForm(Vec<(Vec<u8>, Vec<u8>)>);

impl CloudEventForm {
    /// Omits the payload's members at the pointers in `volatile`, and in either mode the attributes that they name.
    pub(super) fn of(message: &Message, volatile: &[&str]) -> Option<Self> {
        let mode = content_mode(message).ok()?;
        let mut fields: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        if mode == ContentMode::Structured {
            let event = canonical::write(str::from_utf8(message.json_bytes().ok()?).ok()?, volatile).ok()?;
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
            fields.push((
                "data".into(),
                without_members(volatile, message)
                    .or_else(|| canonical_form(message))
                    .unwrap_or_else(|| payload.to_vec()),
            ));
            for (name, value) in message.iter_headers() {
                match (mode, value) {
                    (_, Some(value)) if name.eq_ignore_ascii_case(b"content-type") => {
                        fields.push((CONTENT_TYPE.into(), value.into()));
                    }
                    (ContentMode::Binary(binding), Some(value)) => {
                        fields.extend(binding.attribute(name, value));
                    }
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
        let is_volatile =
            |name: &[u8]| volatile.iter().any(|pointer| pointer.as_bytes().get(1..) == Some(name));
        fields.retain(|(name, _)| name == b"data" || !is_volatile(name));
        fields.sort_unstable();
        fields.dedup();
        Some(Self(fields))
    }

    pub(super) fn spelled(mut self, spelling: Option<&Spelling>) -> Self {
        for (name, value) in &mut self.0 {
            match (&name[..], spelling) {
                (b"source", Some(spelling)) => *value = spelling.source.clone().into(),
                (b"id", Some(spelling)) => *value = spelling.id.clone().into(),
                _ => {}
            }
        }
        self
    }

    pub(super) fn hash_all(&self) -> i64 {
        self.hash(|_| true)
    }

    /// Hashes the event without what a delivery adds.
    pub(super) fn hash_event(&self) -> i64 {
        self.hash(|name| {
            !name.starts_with(b"knative") && OF_DELIVERY.iter().all(|attribute| attribute.as_bytes() != name)
        })
    }

    fn hash(&self, counts: impl Fn(&[u8]) -> bool) -> i64 {
        let mut bytes = Vec::new();
        for part in self.0.iter().filter(|(name, _)| counts(name)).flat_map(|(name, value)| [name, value]) {
            bytes.extend((part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part);
        }
        hash(&bytes)
    }
}

/// Returns the canonical form of bytes that may be a JSON object or array.
fn bytes_form(data: Vec<u8>) -> Vec<u8> {
    frame::is_structured(&data).then(|| json_form(&data)).flatten().unwrap_or(data)
}
