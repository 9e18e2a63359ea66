//! Handlers that answer requests, and their routes, for both databases.

use axum::body::{Body, Bytes};
use axum::http::request::Parts;
use axum::http::{self, Response};
use handstamp::{Message, Reply, Request, Scope};

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

/// Stands in for authentication.
pub fn scope(head: &Parts) -> Option<Scope> {
    let mut scope = Scope::new(header(head, "x-caller")?);
    for name in ["tenant", "region"] {
        if let Some(value) = header(head, &format!("x-{name}")) {
            scope = scope.header(name, value);
        }
    }
    Some(scope)
}

/// Builds a request as another framework would. Its parameters come from `X-Params`, so the path does not imply them.
pub fn convert_request(head: &Parts, body: Bytes) -> Request {
    let scope = scope(head).unwrap_or_else(|| Scope::new("anonymous"));
    let mut request = Request::new(scope, head.method.as_str(), head.uri.to_string());
    let params = header(head, "x-params").unwrap_or_default().split('&');
    for (name, value) in params.filter_map(|param| param.split_once('=')) {
        request = request.param(name, value);
    }
    head.headers.iter().fold(request, |request, (name, value)| request.header(name, value)).body(body)
}

pub fn convert_reply(reply: Reply) -> http::Result<Response<Body>> {
    let mut response = Response::builder().status(reply.status);
    for (name, value) in reply.headers {
        response = response.header(name, value);
    }
    response.body(reply.body.into())
}

/// Returns the request's body, and names the build that ran the handler. A request without a body is refused for good.
pub fn echo(message: &Message) -> Reply {
    let body = message.payload().unwrap_or_default();
    Reply::new(if body.is_empty() { 402 } else { 201 })
        .header("x-build", crate::build_label())
        .header("link", "</a>")
        .header("link", "</b>")
        .body("application/octet-stream", body)
}

/// Declares the handlers and `request_routes`, next to the items of `shared_handlers!`.
macro_rules! request_handlers {
    ($db:ty) => {
        #[idempotent(consumer = "bookings", key = idempotency_key, retention = "7 days")]
        async fn bookings(message: Message, inbox: &mut Inbox<$db>) -> Result<handstamp::Reply, BoxError> {
            record(inbox).await.map(|()| crate::requests::echo(&message))
        }

        #[idempotent(consumer = "tickets", key = idempotency_key, volatile = ["/sent_at"])]
        async fn tickets(message: Message, inbox: &mut Inbox<$db>) -> Result<handstamp::Reply, BoxError> {
            record(inbox).await.map(|()| crate::requests::echo(&message))
        }

        fn request_routes(pool: &Pool<$db>) -> axum::Router {
            use axum::routing::any;

            use crate::requests::{convert_reply, convert_request, scope};

            let endpoints = axum::Router::new()
                .route("/bookings", any(handstamp::endpoint::<bookings>(pool, scope)))
                .route("/shops/{shop}/items/{item}", any(handstamp::endpoint::<bookings>(pool, scope)))
                .route("/tickets", any(handstamp::endpoint::<tickets>(pool, scope)));
            let pool = pool.clone();
            let respond = any(move |head: axum::http::request::Parts, body: axum::body::Bytes| async move {
                let reply = handstamp::respond::<bookings>(&pool, convert_request(&head, body)).await;
                convert_reply(reply).expect("a reply is a valid response")
            });
            axum::Router::new()
                .nest("/v1", endpoints.clone())
                .nest("/v2", endpoints)
                .route("/v1/respond", respond.clone())
                .route("/v2/respond", respond)
        }
    };
}

pub(crate) use request_handlers;
