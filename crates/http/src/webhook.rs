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
use handstamp_core::tenant::TenantSource;
use handstamp_inbox::api::handler::Handler;
use handstamp_inbox::api::handler::generated::Condition;
use handstamp_inbox::api::{DatabaseOf, NeedsOf};
use handstamp_inbox::apply::Consumer;

/// A handler for `axum::routing::post`, created by [`webhook`]. `NAMES_HEADERS` is whether [`Webhook::keep_headers`] was called.
pub struct Webhook<H: Handler<Arguments: Arguments>, const NAMES_HEADERS: bool = false> {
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
/// #[idempotent(consumer = "stripe", key = stripe, redelivered_by = [stripe], event_time = json("/created"))]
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
/// lowercase. The message has only those that the attribute, the sender's scheme or [`Webhook::keep_headers`] names, and those
/// of its content type, encoding, trace and `CloudEvent`.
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
    const {
        assert!(
            !matches!(H::OPTIONS.tenant, Some(TenantSource::Header(_))),
            "a webhook's signature does not cover its headers, so any sender could name any tenant; read it from the body, as in \
             `tenant = json(\"/account\")`"
        );
    }
    let has_arguments: HasArguments = |message, key| H::Arguments::read(message, key).is_ok();
    let receiver =
        WebhookReceiver::new(BoundTarget::new(Consumer::of::<H>(state), pool, has_arguments), signature);
    Webhook { receiver: Arc::new(receiver), handler: PhantomData }
}

impl<H: Handler<Arguments: Arguments>, const NAMES_HEADERS: bool> Webhook<H, NAMES_HEADERS> {
    /// Sets the maximum body size in bytes. The default is 2 MiB, or 25 MiB with [`Signature::github`].
    #[must_use]
    pub fn body_limit(mut self, bytes: usize) -> Self {
        Arc::make_mut(&mut self.receiver).body_limit = bytes;
        self
    }

    /// Adds these headers, in any letter case, to those that reach the handler and its dead letters.
    ///
    /// A handler that can read any header compiles only with this call, even if the list is empty. That is one which takes
    /// `Headers`, `Message` or your own extractor, or has `with(…)` or `around`.
    ///
    /// ```compile_fail,E0080
    /// # use handstamp::{Headers, Signature, idempotent, webhook};
    /// #[idempotent(consumer = "stripe", key = stripe)]
    /// async fn paid(_: Headers, _: &mut sqlx::PgConnection) -> sqlx::Result<()> { Ok(()) }
    ///
    /// # let (pool, signature) = (sqlx::PgPool::connect_lazy("").unwrap(), Signature::stripe("secret").unwrap());
    /// let route: axum::routing::MethodRouter = axum::routing::post(webhook::<paid>(&pool, signature));
    /// ```
    #[must_use]
    pub fn keep_headers(mut self, names: &[&'static str]) -> Webhook<H, true> {
        Arc::make_mut(&mut self.receiver).headers.added.extend(names);
        Webhook { receiver: self.receiver, handler: PhantomData }
    }
}

const fn may_read_any_header<H: Handler<Arguments: Arguments>>() -> bool {
    let in_versions =
        matches!(H::VERSIONS, Some(guard) if guard.per.has_function() || guard.version.has_function());
    in_versions
        || H::Arguments::READS_HEADERS
        || H::KEY.has_function()
        || H::FILTER.has_function()
        || H::AROUND.is_some()
}

impl<H: Handler<Arguments: Arguments>, const NAMES_HEADERS: bool> Condition for Webhook<H, NAMES_HEADERS> {
    const VIOLATION: Option<&'static str> = if NAMES_HEADERS || !may_read_any_header::<H>() {
        None
    } else {
        Some(
            "this webhook's handler can read any header, but gets only the named ones; add `.keep_headers(&[…])` to its \
             route, with those that its code reads",
        )
    };
}

impl<H: Handler<Arguments: Arguments>, S, const NAMES_HEADERS: bool> axum::handler::Handler<(), S>
    for Webhook<H, NAMES_HEADERS>
{
    type Future = Pin<Box<dyn Future<Output = Response> + Send>>;

    fn call(self, request: Request, _: S) -> Self::Future {
        H::require::<Self>();
        self.receiver.call(request)
    }
}

impl<H: Handler<Arguments: Arguments>, const NAMES_HEADERS: bool> Clone for Webhook<H, NAMES_HEADERS> {
    fn clone(&self) -> Self {
        Self { receiver: Arc::clone(&self.receiver), handler: PhantomData }
    }
}

impl<H: Handler<Arguments: Arguments>, const NAMES_HEADERS: bool> fmt::Debug for Webhook<H, NAMES_HEADERS> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook")
            .field("consumer", &H::CONSUMER)
            .field("signature", &self.receiver.signature)
            .finish_non_exhaustive()
    }
}
