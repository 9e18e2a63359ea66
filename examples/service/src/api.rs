//! The HTTP endpoints.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use handstamp::{Outbox, Signature, webhook};
use sqlx::PgPool;

use crate::error::Error;
use crate::events::OrderEvent;
use crate::handlers::record_payment;
use crate::repository::{self, Order};

#[derive(Clone)]
pub struct Api {
    pub pool: PgPool,
    pub outbox: Outbox,
}

pub fn routes(api: Api, signature: Signature) -> Router {
    Router::new()
        .route("/orders", post(place_order))
        .route("/orders/{id}", get(show_order))
        .route("/webhooks/stripe", post(webhook::<record_payment>(&api.pool, signature)))
        .with_state(api)
}

pub async fn place_order(State(api): State<Api>, Json(order): Json<Order>) -> Result<StatusCode, Error> {
    if order.quantity <= 0 {
        return Err(Error::Invalid("the quantity must be positive"));
    }
    if [&order.id, &order.sku].iter().any(|text| !(1..=100).contains(&text.len()) || text.contains('\0')) {
        return Err(Error::Invalid("the id and the SKU must have 1 to 100 bytes, and no NUL"));
    }
    let mut tx = api.pool.begin().await?;
    if !repository::insert_order(&mut tx, &order).await? {
        let first = repository::find_order(&mut *tx, &order.id).await?;
        let is_repeat = first.is_some_and(|first| first.sku == order.sku && first.quantity == order.quantity);
        return if is_repeat { Ok(StatusCode::OK) } else { Err(Error::Conflict(order.id)) };
    }
    let event = OrderEvent::Placed { order_id: order.id.clone(), sku: order.sku, quantity: order.quantity };
    api.outbox.publish(&mut tx, event.record(&order.id)?).await?;
    tx.commit().await?;
    Ok(StatusCode::CREATED)
}

async fn show_order(State(api): State<Api>, Path(id): Path<String>) -> Result<Json<Order>, Error> {
    repository::find_order(&api.pool, &id).await?.map(Json).ok_or(Error::UnknownOrder(id))
}
