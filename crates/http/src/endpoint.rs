//! The axum handler for requests with an `Idempotency-Key`.

use std::fmt;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{FromRequestParts as _, OriginalUri, RawPathParams};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use sqlx::Pool;

use crate::receiver::{BODY_LIMIT, is_too_large};
use crate::target::in_background;
use handstamp_core::message::Provides;
use handstamp_inbox::apply::{DatabaseOf, NeedsOf};
use handstamp_inbox::request::{Reply, Request, RequestHandler, Scope};
use handstamp_ops::request::{Responder, count};

type ReadScope = dyn Fn(&Parts) -> Option<Scope> + Send + Sync;

/// A handler for `axum::routing::post`, created by [`endpoint`].
#[derive(Clone)]
#[must_use]
pub struct Endpoint {
    consumer: &'static str,
    scope: Arc<ReadScope>,
    respond: Arc<dyn Fn(Request) -> BoxFuture<'static, Reply> + Send + Sync>,
    body_limit: usize,
    challenge: &'static str,
}

/// Creates an axum handler that runs `H` once for a caller's `Idempotency-Key`, and repeats its reply to every retry.
///
/// `scope` names the caller, usually from an extension that your authentication layer has set. With `None`, the response
/// is 401.
///
/// ```no_run
/// use axum::{Router, routing::post};
/// use handstamp::{BoxError, Caller, Json, Reply, Scope, endpoint, idempotent};
/// # use sqlx::{PgConnection, PgPool};
/// # #[derive(Clone)] struct Customer(String);
///
/// #[idempotent(consumer = "orders", key = idempotency_key, retention = "7 days")]
/// async fn order(Caller(customer): Caller, Json(cents): Json<i64>, conn: &mut PgConnection) -> Result<Reply, BoxError> {
///     let insert = "INSERT INTO orders (customer, cents) VALUES ($1, $2) RETURNING id";
///     let id: i64 = sqlx::query_scalar(insert).bind(customer).bind(cents).fetch_one(conn).await?;
///     Ok(Reply::new(201).json(&id)?)
/// }
///
/// # fn routes(pool: PgPool) -> Router {
/// let orders = endpoint::<order>(&pool, |request| Some(Scope::new(&request.extensions.get::<Customer>()?.0)));
/// Router::new().route("/orders", post(orders))
/// # }
/// ```
///
/// The manual's page `handstamp::docs::requests` lists the statuses and limits.
pub fn endpoint<H: RequestHandler>(
    pool: &Pool<DatabaseOf<H>>,
    scope: impl Fn(&Parts) -> Option<Scope> + Send + Sync + 'static,
) -> Endpoint
where
    (): Provides<NeedsOf<H>>,
{
    endpoint_with_state::<H>(pool, &(), scope)
}

/// Like [`endpoint`], for handlers that take [`State`](handstamp_core::message::State).
pub fn endpoint_with_state<H: RequestHandler>(
    pool: &Pool<DatabaseOf<H>>,
    state: &impl Provides<NeedsOf<H>>,
    scope: impl Fn(&Parts) -> Option<Scope> + Send + Sync + 'static,
) -> Endpoint {
    let responder = Responder::new::<H>(pool, state);
    in_background(Arc::clone(&responder).announce());
    Endpoint {
        consumer: H::CONSUMER,
        scope: Arc::new(scope),
        respond: Arc::new(move |request| Box::pin(Arc::clone(&responder).respond(request))),
        body_limit: BODY_LIMIT,
        challenge: "Bearer",
    }
}

impl Endpoint {
    /// Sets the maximum body size in bytes. The default is 2 MiB.
    pub fn body_limit(self, bytes: usize) -> Self {
        Self { body_limit: bytes, ..self }
    }

    /// Sets the `WWW-Authenticate` header of a 401, which names your authentication scheme. The default is `Bearer`.
    pub fn challenge(self, challenge: &'static str) -> Self {
        Self { challenge, ..self }
    }

    async fn read(&self, mut head: Parts, body: Body) -> Result<Request, Reply> {
        let invalid = |detail| Reply::problem(400, "The request is invalid", detail);
        let scope = (self.scope)(&head).ok_or_else(|| {
            Reply::problem(401, "The caller is unknown", "authenticate the request")
                .header("www-authenticate", self.challenge)
        })?;
        // A nested router strips its prefix from `head.uri`.
        let uri = head.extensions.get().map_or(&head.uri, |OriginalUri(uri)| uri);
        let mut request =
            Request::new(scope, head.method.as_str(), uri.path_and_query().map_or("", |path| path.as_str()));
        match RawPathParams::from_request_parts(&mut head, &()).await {
            Ok(params) => {
                request = params.iter().fold(request, |request, (name, value)| request.param(name, value));
            }
            Err(RawPathParamsRejection::MissingPathParams(_)) => {}
            Err(_) => return Err(invalid("the path is not UTF-8")),
        }
        let body = to_bytes(body, self.body_limit).await.map_err(|error| {
            if is_too_large(&error) {
                Reply::problem(
                    413,
                    "The body is too large",
                    &format!("the limit is {} bytes", self.body_limit),
                )
            } else {
                invalid("failed to read the body")
            }
        })?;
        Ok(head.headers.iter().fold(request, |request, (name, value)| request.header(name, value)).body(body))
    }
}

impl<S> axum::handler::Handler<(), S> for Endpoint {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: axum::extract::Request, _: S) -> Self::Future {
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let reply = match self.read(head, body).await {
                Ok(request) => (self.respond)(request).await,
                Err(refusal) => {
                    count(self.consumer, "invalid");
                    refusal
                }
            };
            let response = reply
                .headers
                .into_iter()
                .fold(Response::builder().status(reply.status), |response, (name, value)| {
                    response.header(name, value)
                });
            response
                .body(reply.body.into())
                .unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
        })
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("consumer", &self.consumer).finish_non_exhaustive()
    }
}
