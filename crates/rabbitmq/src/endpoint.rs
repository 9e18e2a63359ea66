//! Connecting, timeouts and error classification.

use std::fmt;
use std::time::Duration;

use handstamp_core::source::SourceError;
use lapin::tcp::{OwnedIdentity, OwnedTLSConfig};
use lapin::types::ShortString;
use lapin::uri::AMQPUri;
use lapin::{Connection, ConnectionProperties, ErrorKind};

use crate::socket;
use crate::wire::Wire;

pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The broker redelivers a frozen worker's messages after two missed heartbeats. Its own default is 60 s.
const HEARTBEAT_SECONDS: u16 = 15;

/// A broker's address and credentials.
#[derive(Clone)]
pub(crate) struct Endpoint {
    url: String,
    pub ca: Option<String>,
    /// The client's certificate and key.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl Endpoint {
    pub fn new(url: String) -> Self {
        Self { url, ca: None, identity: None }
    }

    pub fn uri(&self) -> Result<AMQPUri, SourceError> {
        // The parser's error may quote part of the password.
        self.url.parse().map_err(|_| {
            SourceError::Misconfigured(
                "invalid RabbitMQ URL; write amqp[s]://user:password@host:port/vhost and percent-encode each part".into(),
            )
        })
    }

    /// Connects. A consumer passes its `wire`.
    pub async fn connect(&self, name: &str, wire: Option<&Wire>) -> Result<Connection, SourceError> {
        let mut uri = self.uri()?;
        if uri.scheme == lapin::uri::AMQPScheme::AMQP && (self.ca.is_some() || self.identity.is_some()) {
            return Err(SourceError::Misconfigured("RabbitMQ certificates need an amqps:// URL".into()));
        }
        uri.query.heartbeat.get_or_insert(HEARTBEAT_SECONDS);
        #[allow(
            deprecated,
            reason = "ring builds much faster than aws-lc, which an application can install first"
        )]
        let _already_chosen = rustls::crypto::ring::default_provider().install_default();
        let tls = OwnedTLSConfig {
            identity: self.identity.clone().map(|(pem, key)| OwnedIdentity::PKCS8 { pem, key }),
            cert_chain: self.ca.clone(),
        };
        let properties =
            ConnectionProperties::default().with_connection_name(format!("handstamp {name}").into());
        if let Some(wire) = wire {
            return call(socket::connect(uri, properties, tls, wire)).await;
        }
        let runtime = lapin::runtime::default_runtime().map_err(SourceError::unavailable)?;
        call(Connection::connect_uri_with_config(uri, properties, tls, runtime)).await
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.uri() {
            Ok(uri) => write!(f, "{}:{}", uri.authority.host, uri.authority.port),
            Err(_) => f.write_str("(invalid URL)"),
        }
    }
}

/// Runs a request with a timeout.
pub(crate) async fn call<T>(request: impl Future<Output = lapin::Result<T>>) -> Result<T, SourceError> {
    match tokio::time::timeout(CALL_TIMEOUT, request).await {
        Ok(result) => result.map_err(|error| classify(&error)),
        Err(_) => Err(SourceError::unavailable(format!("RabbitMQ did not answer within {CALL_TIMEOUT:?}"))),
    }
}

pub(crate) fn classify(error: &lapin::Error) -> SourceError {
    let remedy = match reply_code(error) {
        Some(403 | 530) => "check the URL's user, password and virtual host, and the user's permissions",
        Some(404) => "check the name, or declare it first",
        _ => return SourceError::unavailable(format!("RabbitMQ request failed: {error}")),
    };
    SourceError::Misconfigured(format!("RabbitMQ refused the request: {error}; {remedy}"))
}

pub(crate) fn reply_code(error: &lapin::Error) -> Option<u16> {
    match error.kind() {
        ErrorKind::ProtocolError(error) => Some(error.get_id()),
        _ => None,
    }
}

/// Converts a name to AMQP's type, whose `From` panics on long input.
pub(crate) fn short(what: &str, text: &str) -> Result<ShortString, String> {
    ShortString::try_new(text).map_err(|_| format!("the {what} exceeds RabbitMQ's limit of 255 bytes"))
}
