//! Decides whether a request repeats the one whose reply is stored.
//!
//! The inbox's fingerprint covers a request as it was spelled and routed, and every release compares it. The reply adds
//! an [`Identity`], which survives another spelling and a deploy.

use serde::{Deserialize, Serialize};

use handstamp_core::key::request::body_hashes;
use handstamp_core::message::Message;
use handstamp_flow::Fingerprint;

/// A hash of the method, the target, and the names and values of the path's parameters and the scope's headers.
pub(super) const HEAD_AS_ROUTED: &str = ":identity";
/// A hash of the same without what the server chose.
pub(super) const HEAD: &str = ":head";

/// Hashes of what the client chose. Two requests are the same if they share one.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Identity(Vec<i64>);

impl Identity {
    pub(crate) fn of(message: &Message, volatile: &[&str]) -> Self {
        let head = head(message, HEAD);
        Self(body_hashes(message, volatile).into_iter().map(|body| body ^ head).collect())
    }

    pub(crate) fn matches(&self, other: &Self) -> bool {
        self.0.iter().any(|hash| other.0.contains(hash))
    }

    pub(super) fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }
}

/// Extends the body's fingerprint to the rest of the request.
pub(crate) fn fingerprint(body: Fingerprint, message: &Message) -> Fingerprint {
    let head = head(message, HEAD_AS_ROUTED);
    Fingerprint {
        raw: body.raw ^ head,
        canonical: body.canonical ^ head,
        stable: body.stable.map(|hash| hash ^ head),
    }
}

fn head(message: &Message, header: &str) -> i64 {
    message
        .headers()
        .get_all(header)
        .find_map(|hash| hash?.first_chunk().copied())
        .map_or(0, i64::from_be_bytes)
}
