//! The message handlers. Each applies an event once.

use handstamp::{Inbox, Json, State, idempotent, reject};
use serde_json::Value;
use sqlx::{PgTransaction, Postgres};

use crate::error::Error;
use crate::events::OrderEvent;
use crate::repository;

/// Where orders are shipped from.
#[derive(Clone)]
pub struct Warehouse(pub String);

/// With `order = key`, an order's later events wait while an earlier one is parked.
#[idempotent(consumer = "fulfilment", key = header("event_id"), order = key, retention = "14d")]
pub async fn fulfil(
    Json(event): Json<OrderEvent>,
    State(Warehouse(warehouse)): State<Warehouse>,
    tx: &mut PgTransaction<'_>,
) -> Result<(), Error> {
    match event {
        OrderEvent::Placed { sku, quantity, .. } => repository::reserve_stock(tx, &sku, quantity).await?,
        OrderEvent::Paid { order_id } => repository::insert_shipment(tx, &order_id, &warehouse).await?,
        OrderEvent::Unknown => {}
    }
    Ok(())
}

#[idempotent(
    consumer = "payments",
    key = stripe,
    when = json("/type") == "payment_intent.succeeded",
    retention = "31d",
    redelivered_by = [stripe]
)]
pub async fn record_payment(Json(event): Json<Value>, inbox: &mut Inbox<Postgres>) -> Result<(), Error> {
    let order_id = event["data"]["object"]["metadata"]["order_id"].as_str();
    let order_id = order_id.ok_or_else(|| reject("the payment has no `order_id` in its metadata"))?;
    if !repository::mark_paid(&mut **inbox, order_id).await? {
        // An operator must refund or assign this payment.
        return Err(reject(format!("order {order_id} is unknown or already paid")).into());
    }
    inbox.publish(OrderEvent::Paid { order_id: order_id.to_owned() }.record(order_id)?).await?;
    Ok(())
}
