//! Access control and browser security policy.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use sha2::{Digest, Sha256};

const COOKIE: &str = "handstamp";

/// What a request may do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    /// The console has no token.
    ReadOnly,
    /// The visitor has not entered the token.
    Locked,
    Write,
}

/// The digest of the token that unlocks changes.
pub(super) struct Token([u8; 32]);

impl Token {
    pub(super) fn new(token: &str) -> Self {
        Self(Sha256::digest(token.trim()).into())
    }

    /// Compares digests, so that timing reveals nothing about the token.
    pub(super) fn matches(&self, given: &str) -> bool {
        Self::new(given).0 == self.0
    }

    /// Returns whether a request has the cookie and is not cross-origin.
    pub(super) fn authorizes(&self, headers: &HeaderMap) -> bool {
        let cookies = text(headers, &header::COOKIE).unwrap_or_default().split(';');
        let given = cookies.filter_map(|cookie| cookie.trim().strip_prefix(COOKIE)?.strip_prefix('='));
        let known = Sha256::digest(self.cookie_value());
        let is_known = given.into_iter().any(|value| Sha256::digest(value) == known);
        let host = text(headers, &header::HOST);
        let is_same_origin = text(headers, &header::ORIGIN)
            .is_none_or(|origin| origin.split_once("://").map(|(_, of)| of) == host);
        is_known && is_same_origin
    }

    /// Returns the `Set-Cookie` value for a visitor who has entered the token.
    pub(super) fn cookie(&self) -> String {
        format!("{COOKIE}={}; HttpOnly; SameSite=Strict; Path=/", self.cookie_value())
    }

    fn cookie_value(&self) -> String {
        hex::encode(self.0)
    }
}

/// Returns whether the `Host` header is `localhost` or a loopback address.
pub(super) fn has_loopback_host(headers: &HeaderMap) -> bool {
    let Some(Ok(authority)) = text(headers, &header::HOST).map(str::parse::<Authority>) else { return false };
    let host = authority.host().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Forbids scripts, framing and caching, because pages show untrusted payloads.
pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(given: &[(HeaderName, &str)]) -> HeaderMap {
        given.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn changes_require_the_cookie_and_the_same_origin() {
        let token = Token::new("open sesame");
        assert!(token.matches(" open sesame\n") && !token.matches("open") && !token.matches(""));
        let cookie = token.cookie();
        let cookie = format!("other=1; {}", cookie.split(';').next().unwrap());
        let (host, ours) = ((header::HOST, "127.0.0.1:8070"), (header::ORIGIN, "http://127.0.0.1:8070"));
        assert!(token.authorizes(&headers(&[host.clone(), ours, (header::COOKIE, &cookie)])));
        let foreign = (header::ORIGIN, "https://example.com");
        assert!(!token.authorizes(&headers(&[host.clone(), foreign, (header::COOKIE, &cookie)])));
        assert!(!token.authorizes(&headers(&[host.clone(), (header::COOKIE, "handstamp=open sesame")])));
        assert!(!token.authorizes(&headers(&[host])));
    }

    #[test]
    fn only_loopback_hosts_are_accepted() {
        for (host, answered) in [
            ("localhost:8070", true),
            ("127.0.0.1:8070", true),
            ("[::1]:8070", true),
            ("[::1]", true),
            ("127.0.0.1.example.com:8070", false),
            ("example.com", false),
            ("localhost.example.com:8070", false),
        ] {
            assert_eq!(has_loopback_host(&headers(&[(header::HOST, host)])), answered, "{host}");
        }
        assert!(!has_loopback_host(&HeaderMap::new()));
    }
}
