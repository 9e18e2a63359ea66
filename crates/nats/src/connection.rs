//! One connection to NATS, and requests to JetStream on it.

use std::future::ready;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, ConnectErrorKind, Event, RequestError, RequestErrorKind, ServerError};
use handstamp_core::source::SourceError;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::api::{self, ApiError};
use crate::endpoint::NatsEndpoint;

/// The worker allows ten seconds for settling, which takes two requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const PING_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Connection {
    pub client: Client,
    /// The configured addresses and domain, without credentials.
    pub server: String,
    api_prefix: String,
    /// The latest permission error. The server reports it out of band, and never answers the request.
    violation: Arc<Mutex<Option<String>>>,
}

impl Connection {
    pub async fn open(endpoint: &NatsEndpoint) -> Result<Self, SourceError> {
        #[allow(
            deprecated,
            reason = "ring builds much faster than aws-lc, which an application can install first"
        )]
        let _already_chosen = rustls::crypto::ring::default_provider().install_default();
        let (addresses, options) = endpoint.resolve().await?;
        let mut hosts: Vec<_> =
            addresses.iter().map(|address| format!("{}:{}", address.host(), address.port())).collect();
        hosts.sort();
        let (hosts, api_prefix) = (hosts.join(","), endpoint.api_prefix());
        let violation = Arc::new(Mutex::new(None));
        let reported = Arc::clone(&violation);
        let options = options
            .name("handstamp")
            .request_timeout(Some(REQUEST_TIMEOUT))
            .ping_interval(PING_INTERVAL)
            .ignore_discovered_servers()
            // The caller replaces a broken connection. Without a limit, a dropped client would keep reconnecting.
            .max_reconnects(addresses.len())
            .event_callback(move |event| {
                if let Event::ServerError(ServerError::Other(text)) = event
                    && text.to_lowercase().contains("permissions violation")
                {
                    *lock(&reported) = Some(text);
                }
                ready(())
            });
        let client = Box::pin(options.connect(addresses)).await.map_err(|error| {
            let text = format!("cannot connect to NATS at {hosts}: {error}");
            let remedy = match error.kind() {
                ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                    "check the user's credentials"
                }
                ConnectErrorKind::Tls => "check the certificates and the server's TLS settings",
                ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => "check the URL",
                _ => return SourceError::unavailable(text),
            };
            SourceError::Misconfigured(format!("{text}; {remedy}"))
        })?;
        Ok(Self { client, server: format!("{hosts}/{api_prefix}"), api_prefix, violation })
    }

    /// Returns whether the connection has never broken. A server that crashed may reuse the sequence numbers of
    /// messages that it lost, so a receipt must not outlive its connection.
    pub fn is_intact(&self) -> bool {
        matches!(self.client.connection_state(), State::Connected)
            && self.client.statistics().connects.load(Ordering::Relaxed) <= 1
    }

    /// Returns the subject of an operation, such as `STREAM.INFO.orders`.
    pub fn subject(&self, operation: &str) -> String {
        format!("{}.{operation}", self.api_prefix)
    }

    /// Calls JetStream's API. The inner result is the server's response.
    pub async fn call<T: DeserializeOwned>(
        &self,
        operation: &str,
        body: Option<Value>,
    ) -> Result<Result<T, ApiError>, SourceError> {
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let response = self.client.request(self.subject(operation), body.into()).await;
        let response = response.map_err(|error| self.classify(operation, &error))?;
        api::parse(&response.payload).map_err(|error| {
            SourceError::unavailable(format!("cannot parse JetStream's response to {operation}: {error}"))
        })
    }

    /// Fails if the server has denied the user an operation since the last call.
    pub fn check_permissions(&self) -> Result<(), SourceError> {
        lock(&self.violation).take().map_or(Ok(()), |violation| {
            Err(SourceError::Misconfigured(format!(
                "NATS refused the request: {violation}; grant the user the subjects that the manual lists"
            )))
        })
    }

    pub fn classify(&self, operation: &str, error: &RequestError) -> SourceError {
        if let Err(violation) = self.check_permissions() {
            return violation;
        }
        // A cluster that is starting has no responders either, so this need not be a misconfiguration.
        let hint = match error.kind() {
            RequestErrorKind::NoResponders => "; check that JetStream is enabled, and its domain",
            _ => "",
        };
        SourceError::unavailable(format!("NATS request {operation} failed: {error}{hint}"))
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
