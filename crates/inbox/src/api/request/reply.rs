use serde::{Deserialize, Serialize};

use super::Identity;
use crate::failure::{Failure, FailureKind, Rejection, reject};

/// The most bytes in a reply's headers and body. Every retry reads them, and they stay for the key's retention.
pub(super) const MAX_BYTES: usize = 1 << 20;
/// The server derives these from the body, and a wrong value would break every retry too.
pub(super) const FRAMING_HEADERS: [&str; 2] = ["content-length", "transfer-encoding"];
/// Servers refuse to send many more, or names above 64 KiB.
const MAX_HEADERS: usize = 100;
const MAX_NAME_BYTES: usize = 1_024;

/// An HTTP response. One that a handler returns in `Ok` commits with its writes, whatever its status, and every retry gets
/// it again.
///
/// A reply above 1 MiB, or with an invalid status or header, fails the request and rolls it back.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Reply {
    /// The status, from 200 to 599.
    pub status: u16,
    /// The names and values of up to 100 headers.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Reply {
    /// Creates a reply without a body.
    pub fn new(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Vec::new() }
    }

    /// Sets a JSON body and its content type.
    ///
    /// # Errors
    /// Fails if `value` cannot be serialized.
    pub fn json(self, value: &impl Serialize) -> Result<Self, serde_json::Error> {
        Ok(self.body("application/json", serde_json::to_vec(value)?))
    }

    /// Sets the body and its content type.
    pub fn body(mut self, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        self.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("content-type"));
        Self { body: body.into(), ..self }.header("content-type", content_type)
    }

    /// Adds a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Turns the reply into an error for the handler to return. The client gets the reply, the handler's writes roll
    /// back, and the key stays unused.
    pub fn reject(self) -> Rejection {
        reject(Refusal(self))
    }

    pub(crate) fn check(&self) -> Result<(), Failure> {
        let size = self.body.len()
            + self.headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
        let problem = if !(200..600).contains(&self.status) {
            format!("the status {}; use 200 to 599", self.status)
        } else if size > MAX_BYTES {
            format!("{size} bytes; the limit is {MAX_BYTES}")
        } else if self.headers.len() > MAX_HEADERS {
            format!("more than {MAX_HEADERS} headers")
        } else if let Some((name, _)) =
            self.headers.iter().find(|(name, value)| !is_valid_header(name, value))
        {
            format!("an invalid or reserved header {name:?}")
        } else {
            return Ok(());
        };
        Err(Failure::new(FailureKind::Handler, format!("the handler's reply has {problem}")))
    }

    pub(crate) fn encode(self, identity: Identity) -> Result<String, Failure> {
        self.check()?;
        let body = String::from_utf8(self.body)
            .map_or_else(|binary| StoredBody::Hex(hex::encode(binary.as_bytes())), StoredBody::Text);
        let Identity { hashes: request, scope } = identity;
        serde_json::to_string(&StoredReply {
            status: self.status,
            headers: self.headers,
            body,
            request,
            scope,
        })
        .map_err(Failure::from_handler)
    }

    pub(crate) fn decode(encoded: &str) -> Result<(Self, Identity), Failure> {
        let damaged = || {
            Failure::new(FailureKind::Configuration, "the result that is stored for this key is not a reply")
        };
        let StoredReply { status, headers, body, request, scope } =
            serde_json::from_str(encoded).map_err(|_| damaged())?;
        let body = match body {
            StoredBody::Text(text) => text.into_bytes(),
            StoredBody::Hex(digits) => hex::decode(digits).map_err(|_| damaged())?,
        };
        Ok((Self { status, headers, body }, Identity { hashes: request, scope }))
    }
}

/// RFC 9110, sections 5.5 and 5.6.2.
fn is_valid_header(name: &str, value: &str) -> bool {
    (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
        && value.bytes().all(|byte| byte == b'\t' || !byte.is_ascii_control())
        && !FRAMING_HEADERS.iter().any(|framing| name.eq_ignore_ascii_case(framing))
}

#[derive(Debug, thiserror::Error)]
#[error("the handler refused the request with status {}", .0.status)]
pub(crate) struct Refusal(pub(crate) Reply);

/// A handler's failure that brings its own response.
#[derive(Debug, thiserror::Error)]
#[error("the handler failed with status {}: {cause}", .reply.status)]
pub(crate) struct ErrorReply {
    pub(crate) reply: Reply,
    pub(super) cause: String,
    /// Whether the error showed only its response.
    pub(crate) is_opaque: bool,
}

/// A reply in the table `results`.
#[derive(Deserialize, Serialize)]
struct StoredReply {
    status: u16,
    headers: Vec<(String, String)>,
    body: StoredBody,
    /// Empty in a reply that 0.1.3 stored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    request: Vec<i64>,
    /// Empty in a reply that 0.1.5 or earlier stored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    scope: Vec<String>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum StoredBody {
    Text(String),
    Hex(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_is_stable() {
        for (body, stored) in [(&b"a\0"[..], r#""text":"a\u0000""#), (b"\xff", r#""hex":"ff""#)] {
            let reply = Reply::new(201).body("a/b", body);
            let encoded =
                format!(r#"{{"status":201,"headers":[["content-type","a/b"]],"body":{{{stored}}}}}"#);
            assert_eq!(Reply::decode(&encoded).unwrap().0, reply);
            assert_eq!(reply.encode(Identity::default()).unwrap(), encoded);
        }
    }
}
