//! Records why a client cannot connect. Its requests only time out; librdkafka reports the cause to the context.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{ClientContext, Statistics};

/// How long a failure counts as current. librdkafka repeats a lasting one every 30 seconds.
const MAX_AGE: Duration = Duration::from_secs(40);

/// A client context that forwards logs and keeps the latest connection failures. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Diagnostics(Arc<Mutex<Failures>>);

#[derive(Default)]
struct Failures {
    rejection: Option<(Instant, String)>,
    disconnect: Option<(Instant, String)>,
    /// The ids and addresses of the brokers that the cluster has named, if the client has statistics.
    advertised: Vec<(i32, String)>,
}

impl Diagnostics {
    /// Returns the latest TLS or authentication failure, with advice.
    pub(super) fn rejection(&self) -> Option<String> {
        current(self.lock().rejection.as_ref())
    }

    /// Returns the latest connection failure of any kind, preferring a rejection.
    pub(super) fn cause(&self) -> Option<String> {
        self.rejection().or_else(|| current(self.lock().disconnect.as_ref()))
    }

    /// Returns the brokers that the client has learned of, even if none of its own requests was answered.
    pub(super) fn advertised(&self) -> Vec<(i32, String)> {
        self.lock().advertised.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Failures> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn current(failure: Option<&(Instant, String)>) -> Option<String> {
    failure.filter(|(at, _)| at.elapsed() < MAX_AGE).map(|(_, text)| text.clone())
}

/// Explains a TLS or authentication failure. Returns `None` for any other error.
pub(super) fn explain(error: &KafkaError, reason: &str) -> Option<String> {
    use RDKafkaErrorCode as Code;
    let (what, advice) = match error.rdkafka_error_code()? {
        Code::Authentication if reason.starts_with("Failed to acquire") => {
            ("no OAuth token is available", "check the token provider or command")
        }
        Code::Authentication | Code::SaslAuthenticationFailed => {
            ("authentication failed", "check sasl.mechanism, and the username and password or the token")
        }
        Code::SSL if reason.contains("verify") => (
            "the broker's TLS certificate is not trusted",
            "set ssl.ca.location (KAFKA_SSL_CA_LOCATION) to its CA, and use a host name that the certificate lists",
        ),
        Code::SSL => ("the TLS handshake failed", "check security.protocol and the client certificate"),
        _ => return explain_alert(reason),
    };
    Some(format!("{what} ({reason}); {advice}"))
}

/// TLS 1.3 rejects a client certificate after the handshake, so librdkafka reports it as a transport error.
pub(super) fn explain_alert(reason: &str) -> Option<String> {
    let alerts = ["alert bad certificate", "alert certificate", "alert unknown ca"];
    alerts.iter().any(|alert| reason.contains(alert)).then(|| {
        format!("the broker requires a valid client certificate ({reason}); check ssl.certificate.location and ssl.key.location")
    })
}

impl ClientContext for Diagnostics {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        tracing::debug!(target: "handstamp::librdkafka", facility, "{message}");
        // A connection that the broker closes is logged, but raises no error.
        if facility == "FAIL" && !matches!(level, RDKafkaLogLevel::Debug) {
            let reason = message.split_once("]: ").map_or(message, |(_thread, reason)| reason);
            match explain_alert(reason) {
                Some(text) => self.lock().rejection = Some((Instant::now(), text)),
                None => self.lock().disconnect = Some((Instant::now(), reason.to_owned())),
            }
        }
    }

    fn stats(&self, statistics: Statistics) {
        let brokers = statistics.brokers.into_values().filter(|broker| broker.source == "learned");
        let brokers: Vec<_> = brokers.map(|broker| (broker.nodeid, broker.nodename)).collect();
        // The client forgets brokers that it cannot reach.
        if !brokers.is_empty() {
            self.lock().advertised = brokers;
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if let Some(text) = explain(&error, reason) {
            self.lock().rejection = Some((Instant::now(), text));
        }
    }
}

impl ConsumerContext for Diagnostics {}
