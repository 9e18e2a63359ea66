//! Converts a request's HTTP headers to message headers.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};

use crate::scheme::{SVIX_ID, Scheme, WEBHOOK_ID};
use crate::{Signature, Verifier as _};
use handstamp_core::message::Message;

const ALWAYS_OMITTED: [&str; 3] = ["authorization", "proxy-authorization", "cookie"];
/// GitHub's second signature, and the headers in which gateways forward credentials.
const OMITTED_UNLESS_NAMED: [&str; 6] = [
    "x-hub-signature",
    "x-forwarded-authorization",
    "x-forwarded-access-token",
    "x-amz-security-token",
    "x-amzn-oidc-accesstoken",
    "cf-access-client-secret",
];

/// Decides which headers reach the handler and its dead letters, and in which spelling.
#[derive(Clone)]
pub(crate) struct HeaderPolicy {
    /// The names in the handler's attribute, which it matches case-sensitively.
    named: Vec<&'static str>,
    pub(crate) omitted: Vec<String>,
    copies_svix_id: bool,
}

impl HeaderPolicy {
    pub(crate) fn new(named: Vec<&'static str>, signature: &Signature) -> Self {
        let is_named = |name: &str| named.iter().any(|named| named.eq_ignore_ascii_case(name));
        let unnamed = OMITTED_UNLESS_NAMED.iter().filter(|name| !is_named(name));
        let omitted = signature.secret_headers().iter().map(ToString::to_string);
        let omitted = omitted.chain(unnamed.chain(&ALWAYS_OMITTED).map(ToString::to_string)).collect();
        Self { named, omitted, copies_svix_id: signature.scheme() == Some(Scheme::StandardWebhooks) }
    }

    pub(crate) fn select(&self, mut headers: HeaderMap) -> MessageHeaders {
        if self.copies_svix_id
            && let Some(id) = headers.get(SVIX_ID).cloned()
        {
            headers.insert(WEBHOOK_ID, id);
        }
        let selected = headers.iter().filter_map(|(name, value)| {
            let name = name.as_str();
            let spelling = self.named.iter().copied().find(|named| named.eq_ignore_ascii_case(name));
            let is_omitted = self.omitted.iter().any(|omitted| omitted.eq_ignore_ascii_case(name));
            (!is_omitted).then(|| (spelling.unwrap_or(name).to_owned(), value.clone()))
        });
        MessageHeaders(selected.collect())
    }
}

/// The headers that all messages of one request share.
pub(crate) struct MessageHeaders(Vec<(String, HeaderValue)>);

impl MessageHeaders {
    /// Returns the content type in lowercase, without parameters.
    pub(crate) fn media_type(&self) -> Option<String> {
        let (_, value) = self.0.iter().find(|(name, _)| CONTENT_TYPE == name.as_str())?;
        Some(value.to_str().ok()?.split(';').next()?.trim().to_ascii_lowercase())
    }

    pub(crate) fn replace_media_type(&mut self, media_type: &'static str) {
        for (_, value) in self.0.iter_mut().filter(|(name, _)| CONTENT_TYPE == name.as_str()) {
            *value = HeaderValue::from_static(media_type);
        }
    }

    pub(crate) fn message(&self, payload: &[u8]) -> Message {
        let builder =
            self.0.iter().fold(Message::builder(), |builder, (name, value)| builder.header(name, value));
        builder.payload(payload).build()
    }
}
