//! Handles one request: reads the body, verifies it, applies its events and responds.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use axum::body::{Bytes, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use http_body_util::LengthLimitError;
use tracing::{Instrument as _, warn};

use crate::events::Events;
use crate::headers::{HeaderPolicy, MessageHeaders};
use crate::scheme::Scheme;
use crate::target::Target;
use crate::{Signature, Verifier as _, VerifyError};
use handstamp_core::escape::Escaped;
use handstamp_core::message::Message;
use handstamp_inbox::apply::Disposition;
use handstamp_inbox::failure::{Failure, FailureKind};
use handstamp_ops::limiter::Limiter;
use handstamp_ops::metrics::{Verification, WebhookMetrics};
use handstamp_ops::spans;

/// The default body size limit, which matches axum's.
pub(crate) const BODY_LIMIT: usize = 2 << 20;
/// GitHub sends up to 25 MB, and does not retry.
const GITHUB_BODY_LIMIT: usize = 25 << 20;
const RETRY_AFTER_SECONDS: &str = "30";

#[derive(Clone)]
pub(crate) struct WebhookReceiver {
    consumer: &'static str,
    target: Arc<dyn Target>,
    pub(crate) signature: Signature,
    pub(crate) headers: HeaderPolicy,
    pub(crate) body_limit: usize,
    metrics: Arc<WebhookMetrics>,
    limiter: Arc<Mutex<Limiter>>,
}

impl WebhookReceiver {
    pub(crate) fn new(target: Arc<dyn Target>, signature: Signature) -> Self {
        let consumer = target.spec().consumer;
        Self {
            consumer,
            headers: HeaderPolicy::new(
                &target.named_headers(),
                &signature,
                target.spec().options.tenant.is_some(),
            ),
            target,
            body_limit: if signature.scheme() == Some(Scheme::GitHub) {
                GITHUB_BODY_LIMIT
            } else {
                BODY_LIMIT
            },
            signature,
            metrics: Arc::new(WebhookMetrics::new(consumer)),
            limiter: Arc::default(),
        }
    }

    pub(crate) fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(self.receive(request))
    }

    async fn receive(self: Arc<Self>, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let body = match to_bytes(body, self.body_limit).await {
            Ok(body) => body,
            Err(error) => return self.upload_failed(&error),
        };
        if let Err(error) = self.signature.verify(&head, &body).await {
            return self.verification_failed(&error);
        }
        self.metrics.verified(Verification::Valid);
        let events = Events::read(&*self.target, self.headers.select(head.headers), &body, self.body_limit);
        // A disconnect drops this future, so spawn a task to let the transactions finish.
        let receiver = Arc::clone(&self);
        let task = async move {
            let result = match events {
                Events::One(message) => receiver.record(receiver.apply(&message).await).map(str::to_owned),
                Events::Many(headers, payloads) => receiver.apply_each(&headers, &payloads).await,
                Events::Unreadable(message, error) => return receiver.park(&message, error).await,
            };
            respond(result)
        };
        let panicked = |panic| self.record(Err(Failure::new(FailureKind::Handler, panic))).map(str::to_owned);
        tokio::spawn(task.in_current_span()).await.unwrap_or_else(|panic| respond(panicked(panic)))
    }

    async fn park(&self, message: &Message, error: String) -> Response {
        if let Err(failure) = self.target.park(message, error.clone()).await {
            return respond(self.record(Err(failure)).map(str::to_owned));
        }
        self.refuse(StatusCode::BAD_REQUEST, error)
    }

    async fn apply(&self, message: &Message) -> Result<Disposition, Failure> {
        let span = spans::apply(self.consumer, &self.consumer.into(), &[message], 1);
        self.target.apply(message).instrument(span).await
    }

    /// Applies each element of an array in its own transaction. Returns the number of events per disposition.
    async fn apply_each(&self, headers: &MessageHeaders, payloads: &[Bytes]) -> Result<String, FailureKind> {
        let (mut outcome, mut early) = (ArrayOutcome::default(), Vec::new());
        for payload in payloads {
            let message = headers.message(payload);
            match self.apply(&message).await {
                Err(failure)
                    if failure.kind() == FailureKind::Cancelled && self.target.spec().versions.is_some() =>
                {
                    early.push((self.target.version(&message), payload));
                }
                result => outcome.add(self.record(result))?,
            }
        }
        // Their predecessors in the `sequence` may have come later in the array.
        early.sort_by_key(|(version, _)| *version);
        for (_, payload) in early {
            outcome.add(self.record(self.apply(&headers.message(payload)).await))?;
        }
        outcome.finish()
    }

    /// Counts an event's result and logs a failure. Returns only what the sender may learn.
    fn record(&self, result: Result<Disposition, Failure>) -> Result<&'static str, FailureKind> {
        // A sender gets the same answer for each copy of a rejected event.
        let result = result.map(|it| if it == Disposition::AlreadyParked { Disposition::Parked } else { it });
        let result = result.map(Disposition::as_str).map_err(|failure| {
            let error = Escaped(&failure);
            warn!(consumer = self.consumer, key = failure.key(), "failed to apply a webhook event: {error}");
            failure.kind()
        });
        self.metrics.ended(result.unwrap_or("failed"));
        result
    }

    fn upload_failed(&self, error: &(dyn Error + 'static)) -> Response {
        if is_too_large(error) {
            let advice = format!("the body is too large; `body_limit` is {} bytes", self.body_limit);
            self.log_unauthenticated("size", &advice);
            return self.refuse(StatusCode::PAYLOAD_TOO_LARGE, advice);
        }
        self.log_unauthenticated("upload", &format!("failed to read the body: {error}"));
        self.refuse(StatusCode::BAD_REQUEST, "failed to read the body; retry the request".to_owned())
    }

    fn verification_failed(&self, error: &VerifyError) -> Response {
        let reason = error.to_string();
        self.metrics.verified(error.result);
        self.log_unauthenticated(error.result.as_str(), &reason);
        if error.result == Verification::Unavailable {
            self.metrics.ended("failed");
            return unavailable();
        }
        // A custom verifier's error may quote a secret.
        let text = if self.signature.scheme().is_some() { reason } else { "verification failed".to_owned() };
        ([(WWW_AUTHENTICATE, "Signature")], self.refuse(StatusCode::UNAUTHORIZED, text)).into_response()
    }

    /// Logs at a limited rate, because anyone can send such a request.
    fn log_unauthenticated(&self, kind: &str, reason: &str) {
        let repeats =
            self.limiter.lock().unwrap_or_else(PoisonError::into_inner).should_log(kind, Instant::now());
        if let Some(repeats) = repeats {
            warn!(consumer = self.consumer, repeats, "rejected a webhook request: {}", Escaped(reason));
        }
    }

    fn refuse(&self, status: StatusCode, text: String) -> Response {
        self.metrics.ended("refused");
        (status, text).into_response()
    }
}

pub(crate) fn is_too_large(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |&cause| cause.source()).any(<dyn Error>::is::<LengthLimitError>)
}

fn respond(result: Result<String, FailureKind>) -> Response {
    match result {
        Ok(summary) => summary.into_response(),
        Err(FailureKind::Environment | FailureKind::CommitUnknown | FailureKind::Cancelled) => unavailable(),
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "processing failed; retry the request").into_response(),
    }
}

fn unavailable() -> Response {
    let text = "temporarily unavailable; retry the request";
    (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, RETRY_AFTER_SECONDS)], text).into_response()
}

/// The combined results of an array's elements.
#[derive(Default)]
struct ArrayOutcome {
    counts: BTreeMap<&'static str, usize>,
    first_failure: Option<FailureKind>,
}

impl ArrayOutcome {
    /// Fails if the remaining elements should not be attempted.
    fn add(&mut self, result: Result<&'static str, FailureKind>) -> Result<(), FailureKind> {
        use FailureKind::{Cancelled, Decode, Handler, Key, Rejected};
        match result {
            Ok(disposition) => *self.counts.entry(disposition).or_default() += 1,
            // A failing element must not keep the others from being applied or kept.
            Err(kind @ (Handler | Key | Decode | Rejected | Cancelled)) => {
                self.first_failure.get_or_insert(kind);
            }
            Err(kind) => return Err(kind),
        }
        Ok(())
    }

    fn finish(self) -> Result<String, FailureKind> {
        let counts: Vec<_> = self.counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
        self.first_failure.map_or_else(|| Ok(counts.join(", ")), Err)
    }
}
