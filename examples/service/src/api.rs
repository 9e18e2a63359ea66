//! The HTTP endpoints.

use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::routing::{get, post};
use axum::{Json, Router};
use handstamp::{Scope, Signature, endpoint, webhook};
use sqlx::PgPool;

use crate::error::Error;
use crate::handlers::{place_order, record_payment};
use crate::repository::{self, Order};

pub fn routes(pool: PgPool, signature: Signature) -> Router {
    let orders = endpoint::<place_order>(&pool, |request| customer(&request.headers).map(Scope::new));
    Router::new()
        .route("/orders", post(orders))
        .route("/orders/{id}", get(show_order))
        .route("/webhooks/stripe", post(webhook::<record_payment>(&pool, signature)))
        .with_state(pool)
}

/// Trusts a gateway to authenticate the client and overwrite this header. Without one, authenticate here.
fn customer(headers: &HeaderMap) -> Option<&str> {
    headers.get("x-customer")?.to_str().ok().filter(|customer| !customer.is_empty())
}

async fn show_order(
    State(pool): State<PgPool>,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Order>, Error> {
    let customer = customer(&headers).ok_or(Error::Unauthenticated)?;
    repository::find_order(&pool, customer, &id).await?.map(Json).ok_or(Error::UnknownOrder(id))
}
