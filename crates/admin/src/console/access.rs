//! Access control and browser security policy.

use std::net::IpAddr;

use axum::extract::{Form, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::context::SharedContext;
use super::layout::Page;
use handstamp_inbox::api::Store;

pub(super) const SIGN_IN: &str = "/token";

/// The digest of the token that every request needs.
pub(super) struct Token([u8; 32]);

impl Token {
    pub(super) fn new(token: &str) -> Self {
        Self(Sha256::digest(token.trim()).into())
    }

    /// Compares digests, so that timing reveals nothing about the token.
    fn matches(&self, given: &str) -> bool {
        Self::new(given).0 == self.0
    }

    /// Returns the response to a request that may not reach its page.
    pub(super) fn refusal(&self, request: &Request) -> Option<Response> {
        let uri = request.uri();
        if request.method() != Method::GET {
            let message =
                "Nothing was changed. Changes need the console's token, and must come from its own pages.";
            return (!self.authorizes(request.headers()))
                .then(|| sign_in_page(message, &referrer(request.headers(), "/")));
        }
        let query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        if let Some((_, token)) = query.clone().find(|(name, _)| name == "token") {
            let others = query.filter(|(name, _)| name != "token");
            let others = form_urlencoded::Serializer::new(String::new()).extend_pairs(others).finish();
            return Some(self.sign_in(&token, format!("{}?{others}", uri.path()).trim_end_matches('?')));
        }
        let target = uri.path_and_query().map_or("/", |target| target.as_str());
        (!self.authorizes(request.headers())).then(|| sign_in_page("This console needs its token.", target))
    }

    /// Sets the cookie, and leads to `target` if that is a page of this console.
    fn sign_in(&self, token: &str, target: &str) -> Response {
        if !self.matches(token) {
            return sign_in_page("That is not this console's token.", target);
        }
        // With `Strict`, a link in an alert would ask for the token again.
        let cookie = format!("{}; HttpOnly; SameSite=Lax; Path=/", self.cookie());
        ([(header::SET_COOKIE, cookie)], Redirect::to(own_page(target).unwrap_or("/"))).into_response()
    }

    /// Returns whether a request has the cookie and is not cross-origin.
    fn authorizes(&self, headers: &HeaderMap) -> bool {
        let known = Sha256::digest(self.cookie());
        let mut cookies = text(headers, &header::COOKIE).unwrap_or_default().split(';');
        let is_known = cookies.any(|cookie| Sha256::digest(cookie.trim()) == known);
        let host = text(headers, &header::HOST);
        let is_same_origin = text(headers, &header::ORIGIN)
            .is_none_or(|origin| origin.split_once("://").map(|(_, of)| of) == host);
        is_known && is_same_origin
    }

    /// Cookies ignore ports, so each token has its own name.
    fn cookie(&self) -> String {
        format!("handstamp-{}={}", hex::encode(&Sha256::digest(self.0)[..4]), hex::encode(self.0))
    }
}

/// Returns `target` if it is the path of a page of this console.
pub(super) fn own_page(target: &str) -> Option<&str> {
    // A browser reads `//` and `/\` as the start of another host.
    let is_path = matches!(target.as_bytes(), [b'/'] | [b'/', b'a'..=b'z' | b'?', ..]);
    (is_path && target.bytes().all(|byte| byte.is_ascii_graphic())).then_some(target)
}

/// Returns the path and the query of the page that a request came from.
pub(super) fn referrer(headers: &HeaderMap, otherwise: &str) -> String {
    let uri = text(headers, &header::REFERER).and_then(|url| url.parse::<Uri>().ok());
    uri.as_ref()
        .and_then(Uri::path_and_query)
        .and_then(|page| own_page(page.as_str()))
        .unwrap_or(otherwise)
        .to_owned()
}

#[derive(Deserialize)]
pub(super) struct SignInForm {
    token: String,
    /// The page to return to.
    #[serde(default)]
    next: String,
}

pub(super) async fn sign_in<DB: Store>(
    State(context): SharedContext<DB>,
    Form(form): Form<SignInForm>,
) -> Response {
    context.token.sign_in(&form.token, &form.next)
}

fn sign_in_page(message: &str, target: &str) -> Response {
    let body = html! {
        h1 { "Sign in" }
        p { (message) " Enter the value of " code { "--token" } ", or open the link that the console printed." }
        form.card method="post" action=(SIGN_IN) {
            input type="hidden" name="next" value=(target);
            label { "Token " input name="token" type="password" autocomplete="current-password" required; }
            button { "Sign in" }
        }
    };
    Page::new("", "Sign in", body).with_status(StatusCode::FORBIDDEN).into_response()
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
    fn requests_require_the_cookie_and_the_same_origin() {
        let token = Token::new("open sesame");
        assert!(token.matches(" open sesame\n") && !token.matches("open") && !token.matches(""));
        let cookie = format!("{}; {}", Token::new("other").cookie(), token.cookie());
        let (host, ours) = ((header::HOST, "127.0.0.1:8070"), (header::ORIGIN, "http://127.0.0.1:8070"));
        assert!(token.authorizes(&headers(&[host.clone(), ours, (header::COOKIE, &cookie)])));
        let foreign = (header::ORIGIN, "https://example.com");
        assert!(!token.authorizes(&headers(&[host.clone(), foreign, (header::COOKIE, &cookie)])));
        assert!(!token.authorizes(&headers(&[host.clone(), (header::COOKIE, "handstamp=open sesame")])));
        assert!(!token.authorizes(&headers(&[host])));
    }

    #[test]
    fn signing_in_leads_only_to_its_own_pages() {
        for (target, location) in [
            ("/jobs?key=a%20b", "/jobs?key=a%20b"),
            ("/?range=1h", "/?range=1h"),
            ("", "/"),
            ("//example.com", "/"),
            ("/\\example.com", "/"),
            ("https://example.com", "/"),
            ("/a\r\nb", "/"),
        ] {
            assert_eq!(Token::new("a").sign_in("a", target).headers()[header::LOCATION], location);
        }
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
