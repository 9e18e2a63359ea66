//! The replies that handstamp writes itself, as RFC 9457 problems.

use super::Reply;

/// A longer detail loses its middle. It can quote a value of any size from the request.
const MAX_DETAIL_BYTES: usize = 4_096;

/// Why a request did not get its handler's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestProblem {
    InvalidKey,
    InvalidPath,
    InvalidBody,
    Unauthenticated,
    InProgress,
    ResponseErased,
    BodyTooLarge,
    UnsupportedEncoding,
    KeyReused,
    Rejected,
    Failed,
    Unavailable,
}

impl RequestProblem {
    /// Creates its reply. `detail` is for the client, so it must say nothing about the server's code or data.
    pub fn reply(self, detail: &str) -> Reply {
        // Clients branch on the names, so those never change.
        let (status, name, title) = match self {
            Self::InvalidKey => (400, "invalid-key", "The request is invalid"),
            Self::InvalidPath => (400, "invalid-path", "The request is invalid"),
            Self::InvalidBody => (400, "invalid-body", "The request is invalid"),
            Self::Unauthenticated => (401, "unauthenticated", "The caller is unknown"),
            Self::InProgress => (409, "in-progress", "A request with this key is in progress"),
            Self::ResponseErased => (410, "response-erased", "The response is no longer stored"),
            Self::BodyTooLarge => (413, "body-too-large", "The body is too large"),
            Self::UnsupportedEncoding => {
                (415, "unsupported-encoding", "The body's encoding is not supported")
            }
            Self::KeyReused => (422, "key-reused", "The key belongs to another request"),
            Self::Rejected => (422, "rejected", "The request was rejected"),
            Self::Failed => (500, "failed", "The request failed"),
            Self::Unavailable => (503, "unavailable", "The service is unavailable"),
        };
        let kind = format!("urn:handstamp:problem:{name}");
        let problem = serde_json::json!({ "type": kind, "status": status, "title": title, "detail": shortened(detail) });
        Reply::new(status).body("application/problem+json", problem.to_string())
    }
}

fn shortened(detail: &str) -> String {
    if detail.len() <= MAX_DETAIL_BYTES {
        return detail.to_owned();
    }
    let start = &detail[..detail.floor_char_boundary(MAX_DETAIL_BYTES / 2)];
    let end = &detail[detail.ceil_char_boundary(detail.len() - MAX_DETAIL_BYTES / 2)..];
    format!("{start}…{end}")
}
