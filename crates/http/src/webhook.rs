use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::SystemTime;

use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::header::{AUTHORIZATION, COOKIE, PROXY_AUTHORIZATION, RETRY_AFTER};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use sqlx::Pool;
use tracing::{debug, warn};

use crate::Signature;
use handstamp_core::escape::Escaped;
use handstamp_core::message::{Arguments, Message, Provides};
use handstamp_inbox::apply::{Consumer, DatabaseOf, NeedsOf};
use handstamp_inbox::failure::{Failure, FailureKind, report};
use handstamp_inbox::handler::Handler;
use handstamp_ops::metrics::WebhookMetrics;

/// The default body size limit, which matches axum's.
const BODY_LIMIT: usize = 2 << 20;
/// The `Retry-After` value of a 503 response, in seconds.
const AGAIN_IN: &str = "30";
/// GitHub's second signature, and the headers in which gateways forward credentials.
const CREDENTIAL_HEADERS: [&str; 6] = [
    "x-hub-signature",
    "x-forwarded-authorization",
    "x-forwarded-access-token",
    "x-amz-security-token",
    "x-amzn-oidc-accesstoken",
    "cf-access-client-secret",
];

/// A handler for `axum::routing::post`, created by [`webhook`].
pub struct Webhook<H: Handler<Arguments: Arguments>> {
    pool: Pool<DatabaseOf<H>>,
    handler: Arc<Consumer<DatabaseOf<H>>>,
    signature: Signature,
    body_limit: usize,
    omitted: Vec<String>,
    metrics: Arc<WebhookMetrics>,
}

/// Creates an axum handler that applies each webhook event once.
///
/// Each correctly signed request becomes a message, with the body as its payload and the HTTP headers as its headers.
/// The handler `H` processes it as with [`apply`](handstamp_inbox::apply::apply).
///
/// ```no_run
/// use axum::{Router, routing::post};
/// use handstamp::{Json, Signature, idempotent, webhook};
/// # use sqlx::{PgConnection, PgPool};
/// # #[derive(serde::Deserialize)] struct Event { id: String }
///
/// #[idempotent(consumer = "stripe", key = stripe, retention = "31 days", redelivered_by = [stripe])]
/// async fn paid(Json(event): Json<Event>, conn: &mut PgConnection) -> sqlx::Result<()> {
///     sqlx::query("INSERT INTO payments (event) VALUES ($1)").bind(event.id).execute(conn).await?;
///     Ok(())
/// }
///
/// # fn routes(pool: PgPool, secret: String) -> Router {
/// Router::new().route("/webhooks/stripe", post(webhook::<paid>(&pool, Signature::stripe(secret))))
/// # }
/// ```
///
/// | Status | Meaning |
/// |---|---|
/// | 200 | The event was applied, skipped (duplicate, `newer`, `when`) or parked ([`reject`](handstamp_inbox::failure::reject)). |
/// | 400, 401, 413 | The request lacks a usable key, or is unreadable, unsigned or too large. Nothing is stored. |
/// | 500 | The handler failed. Nothing is stored. |
/// | 503 | The database failed, or the event is early in its `sequence`. Nothing is known to be stored. |
///
/// Stripe (for 3 days) and Shopify (for 4 hours) retry requests that do not get a 200. GitHub never retries
/// automatically, so redeliver its failed deliveries within 3 days.
///
/// A request is applied even if its sender disconnects. Outcomes are counted in the metrics.
///
/// Headers that the handler names, as in `header("X-Request-Id")`, match case-insensitively. All other header names are
/// lowercase. `Authorization`, `Proxy-Authorization`, `Cookie`, signatures and the credentials that common gateways
/// forward are removed, so that no dead letter stores them. [`Webhook::omit_header`] adds to this list.
#[must_use]
pub fn webhook<H>(pool: &Pool<DatabaseOf<H>>, signature: Signature) -> Webhook<H>
where
    H: Handler<Arguments: Arguments>,
    (): Provides<NeedsOf<H>>,
{
    webhook_with_state(pool, &(), signature)
}

/// Like [`webhook`], for handlers that take [`State`](handstamp_core::message::State).
#[must_use]
pub fn webhook_with_state<H: Handler<Arguments: Arguments>>(
    pool: &Pool<DatabaseOf<H>>,
    state: &impl Provides<NeedsOf<H>>,
    signature: Signature,
) -> Webhook<H> {
    let (handler, metrics) = (Arc::new(Consumer::of::<H>(state)), Arc::new(WebhookMetrics::new(H::CONSUMER)));
    Webhook { pool: pool.clone(), handler, signature, body_limit: BODY_LIMIT, omitted: Vec::new(), metrics }
}

impl<H: Handler<Arguments: Arguments>> Webhook<H> {
    /// Sets the maximum body size in bytes. The default is 2 MiB; GitHub sends up to 25 MB.
    #[must_use]
    pub fn body_limit(mut self, bytes: usize) -> Self {
        self.body_limit = bytes;
        self
    }

    /// Removes a header that holds a secret, such as `X-Api-Key`, so that it reaches neither the handler nor a dead
    /// letter.
    #[must_use]
    pub fn omit_header(mut self, name: impl Into<String>) -> Self {
        self.omitted.push(name.into());
        self
    }

    async fn receive(self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let Ok(body) = to_bytes(body, self.body_limit).await else {
            let text = format!("the body has more than {} bytes", self.body_limit);
            return self.refuse(StatusCode::PAYLOAD_TOO_LARGE, text);
        };
        if let Err(why) = self.signature.verify(&head.headers, &body, SystemTime::now()) {
            debug!(consumer = H::CONSUMER, "a webhook was refused: {why}");
            return self.refuse(StatusCode::UNAUTHORIZED, why.to_string());
        }
        let message = self.message(&head.headers, &body);
        if let Some(why) = self.handler.unreadable(&message) {
            warn!(
                consumer = H::CONSUMER,
                "a webhook was refused, nothing of it is stored: {}",
                Escaped(&why)
            );
            return self.refuse(StatusCode::BAD_REQUEST, why);
        }
        // A disconnect drops this future, so spawn a task to let the transaction finish.
        let applied = tokio::spawn(async move {
            let applied = self.handler.apply(&self.pool, &message).await;
            self.metrics.ended(applied.as_ref().map_or("failed", |disposition| disposition.as_str()));
            applied
        });
        match applied.await {
            Ok(Ok(disposition)) => (StatusCode::OK, disposition.as_str()).into_response(),
            Ok(Err(failure)) => failed::<H>(&failure),
            Err(panic) => failed::<H>(&Failure::new(FailureKind::Handler, panic)),
        }
    }

    fn refuse(&self, status: StatusCode, why: String) -> Response {
        self.metrics.ended("refused");
        (status, why).into_response()
    }

    fn message(&self, headers: &HeaderMap, body: &[u8]) -> Message {
        let mut named = Vec::new();
        H::KEY.headers(&mut named);
        H::FILTER.headers(&mut named);
        if let Some(guard) = &H::VERSIONS {
            guard.version.headers(&mut named);
            guard.per.headers(&mut named);
        }
        // Keep credentials out of dead letters.
        let signature = self.signature.header();
        let secret = [&AUTHORIZATION, &PROXY_AUTHORIZATION, &COOKIE, &signature];
        let mut message = Message::builder();
        for (name, value) in headers.iter().filter(|(name, _)| !secret.contains(name)) {
            let name = name.as_str();
            let spelling = named.iter().copied().find(|named| named.eq_ignore_ascii_case(name));
            let is_omitted = self.omitted.iter().any(|omitted| omitted.eq_ignore_ascii_case(name))
                || (spelling.is_none() && CREDENTIAL_HEADERS.contains(&name));
            if !is_omitted {
                message = message.header(spelling.unwrap_or(name), value);
            }
        }
        message.payload(body).build()
    }
}

/// Logs a failure and returns a response that does not reveal its cause.
fn failed<H: Handler>(failure: &Failure) -> Response {
    let why = Escaped(report(failure));
    warn!(consumer = H::CONSUMER, "a webhook was not applied, its sender is asked to send it again: {why}");
    match failure.kind() {
        FailureKind::Environment | FailureKind::CommitUnknown | FailureKind::Cancelled => {
            let text = "it cannot be applied yet, send it again";
            (StatusCode::SERVICE_UNAVAILABLE, [(RETRY_AFTER, AGAIN_IN)], text).into_response()
        }
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "it was not applied, send it again").into_response(),
    }
}

impl<H: Handler<Arguments: Arguments>, S> axum::handler::Handler<(), S> for Webhook<H> {
    type Future = Pin<Box<dyn Future<Output = Response> + Send>>;

    fn call(self, request: Request, _: S) -> Self::Future {
        Box::pin(self.receive(request))
    }
}

impl<H: Handler<Arguments: Arguments>> Clone for Webhook<H> {
    fn clone(&self) -> Self {
        Self {
            pool: self.pool.clone(),
            handler: Arc::clone(&self.handler),
            signature: self.signature.clone(),
            body_limit: self.body_limit,
            omitted: self.omitted.clone(),
            metrics: Arc::clone(&self.metrics),
        }
    }
}

impl<H: Handler<Arguments: Arguments>> fmt::Debug for Webhook<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook")
            .field("consumer", &H::CONSUMER)
            .field("signature", &self.signature)
            .finish_non_exhaustive()
    }
}
