//! Hashes that tell a resent event from another event with the same key.

use handstamp_flow::Fingerprint;
use sha2::{Digest, Sha256};

use super::canonical::{self, CanonicalError};
use super::cloud_event_form::CloudEventForm;
use super::{KeySource, Spelling, debezium, protobuf_form, unquote_text};
use crate::format::{Decoded, connect_payload, frame};
use crate::message::Message;

/// What a handler knows about its messages that decides whether two are the same event.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    pub key: &'a KeySource,
    /// The JSON pointers of the members that a producer changes when it resends an event.
    pub volatile: &'a [&'a str],
    /// Whether an argument reads the payload as Protobuf.
    pub reads_protobuf: bool,
}

impl<'a> Comparison<'a> {
    /// Compares by what the key alone implies.
    #[must_use]
    pub const fn of(key: &'a KeySource) -> Self {
        Self { key, volatile: &[], reads_protobuf: false }
    }
}

/// Hashes a message. A tombstone's payload gets 0, which a payload is unlikely to hash to.
///
/// The inbox has stored the results, so a hash that equals a stored one must keep doing so.
pub fn fingerprint(comparison: Comparison<'_>, message: &Message) -> Fingerprint {
    fingerprint_as(comparison, message, None)
}

/// Like [`fingerprint`], but as if a `CloudEvent` had this spelling.
pub fn fingerprint_as(
    comparison: Comparison<'_>,
    message: &Message,
    spelling: Option<&Spelling>,
) -> Fingerprint {
    let Comparison { key, volatile, reads_protobuf } = comparison;
    let form = |volatile| CloudEventForm::of(message, volatile).map(|event| event.spelled(spelling));
    let event = key.has_cloudevents().then(|| form(&[])).flatten();
    let canonical = match &event {
        Some(event) if matches!(key, KeySource::CloudEvents) => Some(event.hash_all()),
        _ => canonical_hash(message),
    };
    let implied: &[&str] = if key.has_debezium() { &debezium::VOLATILE } else { &[] };
    let declared = without_members(&[volatile, implied].concat(), message).as_deref().map(hash);
    let stable = match event {
        Some(event) if volatile.is_empty() => Some(event.hash_event()),
        Some(_) => form(volatile).map(|event| event.hash_event()),
        None => declared.or_else(|| protobuf_hash(message, reads_protobuf)),
    };
    let message_key = message.key().filter(|_| !key.has_message_key()).and_then(message_key_hash);
    Fingerprint {
        stable,
        declared,
        message_key,
        ..Fingerprint::new(message.payload().map_or(0, hash), canonical)
    }
}

/// Returns `None` if the payload has no other form than its bytes.
fn canonical_hash(message: &Message) -> Option<i64> {
    let payload = message.payload()?;
    let canonical = canonical_form(message).or_else(|| message.decompressed().map(Vec::from))?;
    (canonical != payload).then(|| hash(&canonical))
}

pub(super) fn canonical_form(message: &Message) -> Option<Vec<u8>> {
    let json = match message.decoded() {
        // An undeclared payload such as `1.10` may be text or binary data.
        None => message.json_bytes().ok().filter(|json| frame::is_structured(json))?,
        Some(Decoded::Json(json)) => json,
        Some(Decoded::Protobuf { index, body }) => return Some(indexed(index, body)),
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

/// Returns the payload's canonical JSON without the members at these pointers, or `None` if there are no pointers.
pub(super) fn without_members(pointers: &[&str], message: &Message) -> Option<Vec<u8>> {
    if pointers.is_empty() {
        return None;
    }
    let json = message.json_bytes().ok().filter(|json| frame::is_structured(json))?;
    canonical::write(str::from_utf8(json).ok()?, pointers).ok().map(String::into_bytes)
}

fn protobuf_hash(message: &Message, reads_protobuf: bool) -> Option<i64> {
    if !reads_protobuf && !matches!(message.decoded(), Some(Decoded::Protobuf { .. })) {
        return None;
    }
    let (index, body) = frame::protobuf(message.content().ok()?).ok()?;
    Some(hash(&indexed(index.as_deref().unwrap_or(&[0]), &protobuf_form::of(body)?)))
}

fn indexed(index: &[u64], body: &[u8]) -> Vec<u8> {
    let index = index.iter().chain(&[u64::MAX]).flat_map(|entry| entry.to_be_bytes());
    index.chain(body.iter().copied()).collect()
}

/// Hashes a message key without its schema id, its Connect envelope and its JSON spelling. An empty key is none.
///
/// A binary key can look like a frame. It then loses five bytes, which can hide a collision but cannot cause one.
fn message_key_hash(key: &[u8]) -> Option<i32> {
    let key = frame::split(key).map_or(key, |(_, body)| body);
    let key = connect_payload(key).ok().flatten().unwrap_or(key);
    let form = if frame::is_structured(key) {
        json_form(key)
    } else {
        str::from_utf8(key).ok().and_then(unquote_text).map(|text| text.into_owned().into_bytes())
    };
    let key = form.as_deref().unwrap_or(key);
    hash(key).to_be_bytes().first_chunk().copied().map(i32::from_be_bytes).filter(|_| !key.is_empty())
}

pub(super) fn hash(bytes: &[u8]) -> i64 {
    let digest: [u8; 32] = Sha256::digest(bytes).into();
    digest.first_chunk().copied().map_or(0, i64::from_be_bytes)
}

#[cfg(test)]
mod tests;
