//! The public handler type. Only this file is generic over the user's handler.

use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use sqlx::Pool;

use crate::Signature;
use crate::receiver::WebhookReceiver;
use crate::target::{BoundTarget, HasArguments};
use handstamp_core::message::{Arguments, Provides};
use handstamp_inbox::api::handler::Handler;
use handstamp_inbox::api::{DatabaseOf, NeedsOf};
use handstamp_inbox::apply::Consumer;

/// A handler for `axum::routing::post`, created by [`webhook`].
pub struct Webhook<H: Handler<Arguments: Arguments>> {
    receiver: Arc<WebhookReceiver>,
    handler: PhantomData<fn() -> H>,
}

/// Creates an axum handler that applies each webhook event once.
///
/// Each correctly signed request becomes a message, with the body as its payload and the HTTP headers as its headers.
/// The handler `H` processes it as with `handstamp::apply`.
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
/// # fn routes(pool: PgPool, secret: String) -> Result<Router, handstamp::BoxError> {
/// let router = Router::new().route("/webhooks/stripe", post(webhook::<paid>(&pool, Signature::stripe(secret)?)));
/// # Ok(router)
/// # }
/// ```
///
/// The response is 200 once every event in the request is applied, skipped or parked. After any other status, the
/// sender can safely resend the request. An event that fails is also kept, and a worker retries it. A verified request is applied even if its sender disconnects.
///
/// The manual's page `handstamp::docs::webhooks` covers senders, statuses, arrays, forms and CloudEvents.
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
    let has_arguments: HasArguments = |message, key| H::Arguments::read(message, key).is_ok();
    let receiver =
        WebhookReceiver::new(BoundTarget::new(Consumer::of::<H>(state), pool, has_arguments), signature);
    Webhook { receiver: Arc::new(receiver), handler: PhantomData }
}

impl<H: Handler<Arguments: Arguments>> Webhook<H> {
    /// Sets the maximum body size in bytes. The default is 2 MiB; GitHub sends up to 25 MB.
    #[must_use]
    pub fn body_limit(mut self, bytes: usize) -> Self {
        Arc::make_mut(&mut self.receiver).body_limit = bytes;
        self
    }

    /// Removes a header that holds a secret, such as `X-Api-Key`, so that it reaches neither the handler nor a dead
    /// letter.
    #[must_use]
    pub fn omit_header(mut self, name: impl Into<String>) -> Self {
        Arc::make_mut(&mut self.receiver).headers.omitted.push(name.into());
        self
    }
}

impl<H: Handler<Arguments: Arguments>, S> axum::handler::Handler<(), S> for Webhook<H> {
    type Future = Pin<Box<dyn Future<Output = Response> + Send>>;

    fn call(self, request: Request, _: S) -> Self::Future {
        self.receiver.call(request)
    }
}

impl<H: Handler<Arguments: Arguments>> Clone for Webhook<H> {
    fn clone(&self) -> Self {
        Self { receiver: Arc::clone(&self.receiver), handler: PhantomData }
    }
}

impl<H: Handler<Arguments: Arguments>> fmt::Debug for Webhook<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook")
            .field("consumer", &H::CONSUMER)
            .field("signature", &self.receiver.signature)
            .finish_non_exhaustive()
    }
}
