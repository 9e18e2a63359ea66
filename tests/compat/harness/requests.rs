//! Requests that a release answered for the fixtures and that the tests send again, byte for byte.

use super::build::{Build, Response, Server};

const JSON: &str = "Content-Type: application/json";
const FORM: &str = "Content-Type: application/x-www-form-urlencoded";
const MULTIPART: &str = "Content-Type: multipart/form-data; boundary=b0undary";

/// A body's name, its headers, its bytes, and bytes with another meaning.
type Body = (&'static str, &'static [&'static str], &'static [u8], &'static [u8]);

const BODIES: [Body; 8] = [
    ("object", &[JSON], br#"{ "seats": 2.0, "name": "\u00e9" }"#, br#"{ "seats": 3.0, "name": "\u00e9" }"#),
    // Stored without a second hash.
    ("canonical", &[JSON], br#"{"a":1}"#, br#"{"a":2}"#),
    ("scalar", &[JSON], b"42\n", b"43\n"),
    ("text", &["Content-Type: text/plain"], b"1.50\n", b"2.50\n"),
    ("form", &[FORM], b"seats=2&name=Ada+L%C3%B6we", b"seats=3&name=Ada+L%C3%B6we"),
    (
        "multipart",
        &[MULTIPART],
        b"--b0undary\r\nContent-Disposition: form-data; name=\"seats\"\r\n\r\n2\r\n--b0undary--\r\n",
        b"--b0undary\r\nContent-Disposition: form-data; name=\"seats\"\r\n\r\n3\r\n--b0undary--\r\n",
    ),
    ("binary", &["Content-Type: application/octet-stream"], b"\xff\0\r\n\x01", b"\xff\0\r\n\x02"),
    ("empty", &[], b"", b"{}"),
];

/// A name, a request line and headers. `north` is always a path parameter.
const IDENTITIES: [(&str, &str, &[&str]); 7] = [
    ("plain", "POST /v1/bookings", &[]),
    ("query", "POST /v1/bookings?b=2&a=x%20y", &[]),
    ("scope", "POST /v1/bookings", &["X-Tenant: acme"]),
    ("params", "POST /v1/shops/north/items/caf%C3%A9", &[]),
    ("all", "PUT /v1/shops/north/items/7?notify", &["X-Tenant: acme", "X-Region: eu"]),
    ("respond", "POST /v1/respond", &[]),
    ("respond-params", "POST /v1/respond", &["X-Params: shop=north&item=7"]),
];

#[derive(Clone, Debug)]
pub struct Request {
    target: String,
    headers: Vec<String>,
    body: &'static [u8],
    other_body: &'static [u8],
}

/// Returns every identity with every body, and some special keys. Each key contains `series`.
pub fn request_samples(series: &str) -> Vec<Request> {
    let mut samples = Vec::new();
    for (identity, target, headers) in IDENTITIES {
        for body in BODIES {
            let key = format!("{series}-{identity}-{}", body.0);
            samples.push(Request::new("ada", &key, target, headers, body));
        }
    }
    let (post, object) = ("POST /v1/bookings", BODIES[0]);
    let volatile: Body = ("", &[JSON], br#"{"a":1,"sent_at":1}"#, br#"{"a":2,"sent_at":1}"#);
    samples.extend([
        // Another caller has used this key with another body.
        Request::new("grace", &format!("{series}-plain-binary"), post, &[], object),
        Request::new("ada", &format!(r#""{series} \"quoted\"";v=1"#), post, &[], object),
        Request::new("ada", &format!("{series:k<255}"), post, &[], object),
        Request::new("ada", series, "POST /v1/tickets", &[], volatile),
    ]);
    samples
}

impl Request {
    fn new(caller: &str, key: &str, target: &str, headers: &[&str], body: Body) -> Self {
        let (_, body_headers, body, other_body) = body;
        let mut all = vec![format!("X-Caller: {caller}"), format!("Idempotency-Key: {key}")];
        all.extend(headers.iter().chain(body_headers).copied().map(str::to_owned));
        Self { target: target.to_owned(), headers: all, body, other_body }
    }

    pub fn with_key(key: &str) -> Self {
        Self::new("ada", key, "POST /v1/bookings", &[], BODIES[0])
    }

    pub fn is_from(&self, caller: &str) -> bool {
        self.headers.contains(&format!("X-Caller: {caller}"))
    }

    pub fn with_other_body(&self) -> Self {
        Self { body: self.other_body, ..self.clone() }
    }

    pub fn without_header(&self, name: &str) -> Self {
        let mut request = self.clone();
        request.headers.retain(|header| !header.starts_with(name));
        request
    }

    /// Returns requests with the same caller and key that each differ in one part.
    fn mismatches(&self) -> Vec<Self> {
        let replace = |from: &str, to: &str| {
            let headers = self.headers.iter().map(|header| header.replace(from, to)).collect();
            Self { target: self.target.replace(from, to), headers, ..self.clone() }
        };
        let separator = if self.target.contains('?') { '&' } else { '?' };
        let mut with_tenant = self.without_header("X-Tenant");
        with_tenant.headers.push("X-Tenant: other".to_owned());
        let mut others = vec![
            self.with_other_body(),
            Self { target: format!("{}{separator}page=2", self.target), ..self.clone() },
            with_tenant,
            self.without_header("X-Tenant"),
            replace("POST ", "PATCH "),
            replace("PUT ", "POST "),
            replace("/v1/", "/v2/"),
            replace("north", "south"),
        ];
        others.retain(|other| {
            (&other.target, &other.headers, other.body) != (&self.target, &self.headers, self.body)
        });
        others
    }

    pub async fn send(&self, server: &Server) -> Response {
        let headers: Vec<_> = self.headers.iter().map(String::as_str).collect();
        server.request(&self.target, &headers, self.body).await
    }

    /// Requires `server`, which runs `build`, to call the handler.
    pub async fn assert_applied(&self, server: &Server, build: Build) {
        self.assert_reply(server, build, &[]).await;
    }

    /// Requires `server` to repeat the reply that `author` stored.
    pub async fn assert_replayed(&self, server: &Server, author: Build) {
        self.assert_reply(server, author, &["true"]).await;
    }

    async fn assert_reply(&self, server: &Server, author: Build, replayed: &[&str]) {
        let response = self.send(server).await;
        let context = format!("{} {:?}\n{}\n{}", self.target, self.headers, response.head, response.body);
        assert_eq!(response.status, if self.body.is_empty() { 402 } else { 201 }, "{context}");
        assert_eq!(response.header("idempotent-replayed"), replayed, "{context}");
        assert_eq!(response.header("x-build"), [author.label()], "{context}");
        assert_eq!(response.header("link"), ["</a>", "</b>"], "{context}");
        assert_eq!(response.header("content-type"), ["application/octet-stream"], "{context}");
        assert_eq!(response.bytes, self.body, "{context}");
    }

    pub async fn assert_key_is_taken(&self, server: &Server) {
        for other in self.mismatches() {
            let Response { status, body, .. } = other.send(server).await;
            assert_eq!(status, 422, "{other:?}: {body}");
        }
    }
}
