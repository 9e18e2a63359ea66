//! Payload hashes, which tell a resent event from another event with the same key.

use handstamp_flow::Fingerprint;
use sha2::{Digest, Sha256};

use super::canonical::{self, CanonicalError};
use crate::format::{Decoded, frame};
use crate::message::Message;

/// Hashes a payload as received and in canonical form. A tombstone gets 0, which a payload is unlikely to hash to.
pub fn fingerprint(message: &Message) -> Fingerprint {
    let Some(payload) = message.payload() else { return Fingerprint::new(0, None) };
    let canonical = canonical_form(message, payload).filter(|canonical| canonical != payload);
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
    match canonical::write(str::from_utf8(json).ok()?, &[]) {
        Ok(canonical) => Some(canonical.into_bytes()),
        // The order of duplicate members decides which one a parser takes, so the text counts as written.
        Err(CanonicalError::Unsupported(_)) => Some(json.to_vec()),
        Err(CanonicalError::Syntax) => None,
    }
}

fn hash(bytes: &[u8]) -> i64 {
    let digest: [u8; 32] = Sha256::digest(bytes).into();
    digest.first_chunk().copied().map_or(0, i64::from_be_bytes)
}
