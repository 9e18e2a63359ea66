//! The HTTP endpoints.

use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use axum::routing::{get, post};
use axum::{Json, Router};
use handstamp::{Endpoint, Scope, Signature, webhook};
use sqlx::PgPool;

use crate::error::Error;
use crate::handlers::{place_order, record_payment};
use crate::repository::{self, Order};

pub fn routes(pool: PgPool, signature: Signature) -> Router {
    let orders = Endpoint::new::<place_order>(&pool, &(), |Customer(id)| Some(Scope::new(id)));
    Router::new()
        .route("/orders", post(orders))
        .route("/orders/{id}", get(show_order))
        .route("/webhooks/stripe", post(webhook::<record_payment>(&pool, signature)))
        .with_state(pool)
}

/// Trusts a gateway to authenticate the client and overwrite `X-Customer`. Without one, authenticate here.
struct Customer(String);

impl<S: Sync> FromRequestParts<S> for Customer {
    type Rejection = Error;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Error> {
        let id = head.headers.get("x-customer").and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
        id.map(|id| Self(id.to_owned())).ok_or(Error::Unauthenticated)
    }
}

async fn show_order(
    Customer(customer): Customer,
    State(pool): State<PgPool>,
    Path(id): Path<String>,
) -> Result<Json<Order>, Error> {
    repository::find_order(&pool, &customer, &id).await?.map(Json).ok_or(Error::UnknownOrder(id))
}
