use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, header};
use sha2::{Digest, Sha256};

const COOKIE: &str = "handstamp";

/// What lets a person change things. The browser is given its digest.
pub(super) struct Token([u8; 32]);

impl Token {
    pub(super) fn new(token: &str) -> Self {
        Self(Sha256::digest(token.trim()).into())
    }

    /// Digests are compared, so that the time it takes tells nothing of the token.
    pub(super) fn is(&self, given: &str) -> bool {
        Self::new(given).0 == self.0
    }

    /// Whether a request comes from a page of ours, opened by somebody who has given it.
    pub(super) fn is_given(&self, headers: &HeaderMap) -> bool {
        let cookies = text(headers, &header::COOKIE).unwrap_or_default().split(';');
        let given = cookies.filter_map(|cookie| cookie.trim().strip_prefix(COOKIE)?.strip_prefix('='));
        let known = Sha256::digest(self.cookie_value());
        let is_known = given.into_iter().any(|value| Sha256::digest(value) == known);
        let host = text(headers, &header::HOST);
        let is_ours = text(headers, &header::ORIGIN)
            .is_none_or(|origin| origin.split_once("://").map(|(_, of)| of) == host);
        is_known && is_ours
    }

    /// The cookie for the browser of who has given it. No other site's page is sent with it.
    pub(super) fn cookie(&self) -> String {
        format!("{COOKIE}={}; HttpOnly; SameSite=Strict; Path=/", self.cookie_value())
    }

    fn cookie_value(&self) -> String {
        hex::encode(self.0)
    }
}

/// Whether a page on this machine was asked for by its own name.
pub(super) fn is_of_this_machine(headers: &HeaderMap) -> bool {
    let Some(Ok(authority)) = text(headers, &header::HOST).map(str::parse::<Authority>) else { return false };
    let host = authority.host().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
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
    fn only_who_has_given_the_token_may_change_things_and_only_from_our_own_pages() {
        let token = Token::new("open sesame");
        assert!(token.is(" open sesame\n") && !token.is("open") && !token.is(""));
        let cookie = token.cookie();
        let cookie = format!("other=1; {}", cookie.split(';').next().unwrap());
        let (host, ours) = ((header::HOST, "127.0.0.1:8070"), (header::ORIGIN, "http://127.0.0.1:8070"));
        assert!(token.is_given(&headers(&[host.clone(), ours, (header::COOKIE, &cookie)])));
        let foreign = (header::ORIGIN, "https://example.com");
        assert!(!token.is_given(&headers(&[host.clone(), foreign, (header::COOKIE, &cookie)])));
        assert!(!token.is_given(&headers(&[host.clone(), (header::COOKIE, "handstamp=open sesame")])));
        assert!(!token.is_given(&headers(&[host])));
    }

    #[test]
    fn a_foreign_name_for_this_machine_is_not_answered() {
        for (host, answered) in [
            ("localhost:8070", true),
            ("127.0.0.1:8070", true),
            ("[::1]:8070", true),
            ("[::1]", true),
            ("127.0.0.1.example.com:8070", false),
            ("example.com", false),
            ("localhost.example.com:8070", false),
        ] {
            assert_eq!(is_of_this_machine(&headers(&[(header::HOST, host)])), answered, "{host}");
        }
        assert!(!is_of_this_machine(&HeaderMap::new()));
    }
}
