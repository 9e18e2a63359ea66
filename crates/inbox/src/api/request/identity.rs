//! Decides whether a request repeats the one whose reply is stored.
//!
//! The inbox's fingerprint covers a request as it was spelled and routed, and every release compares it. The reply adds
//! an [`Identity`], which survives another spelling and a deploy.

use handstamp_core::key::request::body_hashes;
use handstamp_core::message::Message;
use handstamp_flow::Fingerprint;

/// A hash of the method, the target, and the names and values of the path's parameters and the scope's headers.
pub(super) const HEAD_AS_ROUTED: &str = ":identity";
/// A hash of the same without what the server chose.
pub(super) const HEAD: &str = ":head";
/// The name of one of the scope's headers.
pub(super) const SCOPE_NAME: &str = ":scope";

/// What a retry must have in common with its first request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Identity {
    /// Hashes of what the client chose, of which a retry shares at least one.
    pub(super) hashes: Vec<i64>,
    /// The sorted names of the scope's headers. The hashes cover only their values.
    pub(super) scope: Vec<String>,
}

impl Identity {
    pub(crate) fn of(message: &Message, volatile: &[&str]) -> Self {
        let head = head(message, HEAD);
        let hashes = body_hashes(message, volatile).into_iter().map(|body| body ^ head).collect();
        let headers = message.headers();
        let names = headers.get_all(SCOPE_NAME).flatten();
        let scope = names.map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        Self { hashes, scope }
    }

    /// Returns whether `retry` repeats this stored request. Versions up to 0.1.5 store no names.
    pub(crate) fn matches(&self, retry: &Self) -> bool {
        self.hashes.iter().any(|hash| retry.hashes.contains(hash))
            && (self.scope.is_empty() || self.scope == retry.scope)
    }
}

/// Extends the body's fingerprint to the rest of the request.
pub(crate) fn fingerprint(body: Fingerprint, message: &Message) -> Fingerprint {
    let head = head(message, HEAD_AS_ROUTED);
    Fingerprint {
        raw: body.raw ^ head,
        canonical: body.canonical ^ head,
        stable: body.stable.map(|hash| hash ^ head),
        declared: None,
        message_key: None,
        key_and_tenant: [None; 2],
    }
}

fn head(message: &Message, header: &str) -> i64 {
    message
        .headers()
        .get_all(header)
        .find_map(|hash| hash?.first_chunk().copied())
        .map_or(0, i64::from_be_bytes)
}
