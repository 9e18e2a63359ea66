//! Converts a request's HTTP headers to message headers.

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};

use crate::Signature;
use crate::scheme::{SVIX_ID, Scheme, WEBHOOK_ID};
use handstamp_core::key::{KeySource, without_copies};
use handstamp_core::message::Message;
use handstamp_core::tenant::TENANT;

/// The headers that describe a body or a trace. A name that ends with `-` is a prefix.
const ALWAYS_KEPT: [&str; 5] = ["content-type", "content-encoding", "ce-", "traceparent", "tracestate"];

/// Decides which headers reach the handler and its dead letters, and in which spelling. Any other may be a credential.
#[derive(Clone)]
pub(crate) struct HeaderPolicy {
    /// The names in the handler's attribute, which it matches case-sensitively.
    named: Vec<&'static str>,
    /// Those, and the names that it matches in any case. Each has one value, and not a list.
    read: Vec<&'static str>,
    /// The names that the route adds.
    pub(crate) added: Vec<&'static str>,
    scheme: Option<Scheme>,
    /// Whether the handler has `tenant`. A stored event with that header could be taken for a job of that tenant.
    has_tenants: bool,
}

impl HeaderPolicy {
    pub(crate) fn new(sources: &[KeySource], signature: &Signature, has_tenants: bool) -> Self {
        let (mut named, mut read) = (Vec::new(), Vec::new());
        for source in sources {
            if let KeySource::Header(name) | KeySource::HttpHeader(name) = *source {
                named.extend(matches!(source, KeySource::Header(_)).then_some(name));
                read.push(name);
            }
        }
        Self { named, read, added: Vec::new(), scheme: signature.scheme(), has_tenants }
    }

    fn keeps(&self, name: &str) -> bool {
        if self.has_tenants && name == TENANT {
            return false;
        }
        let mut known = ALWAYS_KEPT.iter().chain(self.scheme.map_or(&[][..], Scheme::event_headers));
        known.any(|known| name == *known || (known.ends_with('-') && name.starts_with(known)))
            || self.read.iter().chain(&self.added).any(|kept| kept.eq_ignore_ascii_case(name))
    }

    pub(crate) fn select(&self, mut headers: HeaderMap) -> MessageHeaders {
        if self.scheme == Some(Scheme::StandardWebhooks)
            && let Some(id) = headers.get(SVIX_ID).cloned()
        {
            headers.insert(WEBHOOK_ID, id);
        }
        let selected = headers.iter().filter_map(|(name, value)| {
            let name = name.as_str();
            let spelling = self.named.iter().copied().find(|named| named.eq_ignore_ascii_case(name));
            let is_single = self.read.iter().any(|read| read.eq_ignore_ascii_case(name))
                || name.starts_with("ce-")
                || name == CONTENT_TYPE;
            let single =
                is_single.then(|| HeaderValue::from_bytes(without_copies(value.as_bytes())).ok()).flatten();
            self.keeps(name)
                .then(|| (spelling.unwrap_or(name).to_owned(), single.unwrap_or_else(|| value.clone())))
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
