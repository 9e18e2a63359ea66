//! The service's SQL. Endpoints and handlers share it, and it knows nothing about messages.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, PgExecutor};

#[derive(Deserialize)]
pub struct NewOrder {
    pub sku: String,
    pub quantity: i32,
}

#[derive(Serialize, sqlx::FromRow)]
pub struct Order {
    pub id: String,
    pub sku: String,
    pub quantity: i32,
    pub paid: bool,
    pub cancelled: bool,
}

pub async fn find_order(db: impl PgExecutor<'_>, customer: &str, id: &str) -> sqlx::Result<Option<Order>> {
    let select = sqlx::query_as("SELECT * FROM orders WHERE customer = $1 AND id = $2");
    select.bind(customer).bind(id).fetch_optional(db).await
}

pub async fn is_cancelled(db: impl PgExecutor<'_>, id: &str) -> sqlx::Result<bool> {
    sqlx::query_scalar("SELECT cancelled FROM orders WHERE id = $1").bind(id).fetch_one(db).await
}

/// Returns the order's id.
pub async fn insert_order(db: impl PgExecutor<'_>, customer: &str, order: &NewOrder) -> sqlx::Result<String> {
    let insert = "INSERT INTO orders (customer, sku, quantity) VALUES ($1, $2, $3) RETURNING id";
    sqlx::query_scalar(insert).bind(customer).bind(&order.sku).bind(order.quantity).fetch_one(db).await
}

/// Returns `None` if the order is missing, paid or cancelled.
pub async fn cancel_unpaid(db: impl PgExecutor<'_>, id: &str) -> sqlx::Result<Option<Order>> {
    let update =
        "UPDATE orders SET cancelled = true WHERE id = $1 AND NOT paid AND NOT cancelled RETURNING *";
    sqlx::query_as(update).bind(id).fetch_optional(db).await
}

/// Returns `false` if the order is missing, paid or cancelled.
pub async fn mark_paid(db: impl PgExecutor<'_>, id: &str) -> sqlx::Result<bool> {
    let update = sqlx::query("UPDATE orders SET paid = true WHERE id = $1 AND NOT paid AND NOT cancelled");
    Ok(update.bind(id).execute(db).await?.rows_affected() == 1)
}

pub async fn reserve_stock(conn: &mut PgConnection, sku: &str, quantity: i32) -> sqlx::Result<()> {
    let reserve = sqlx::query(
        "INSERT INTO stock (sku, reserved) VALUES ($1, $2)
         ON CONFLICT (sku) DO UPDATE SET reserved = stock.reserved + excluded.reserved",
    );
    reserve.bind(sku).bind(quantity).execute(conn).await.map(drop)
}

pub async fn insert_shipment(conn: &mut PgConnection, order_id: &str, warehouse: &str) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO shipments (order_id, warehouse) VALUES ($1, $2)");
    insert.bind(order_id).bind(warehouse).execute(conn).await.map(drop)
}

pub async fn insert_stock_report(conn: &mut PgConnection, night: SystemTime) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO stock_reports SELECT to_timestamp($1), sku, reserved FROM stock");
    let seconds = night.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    insert.bind(seconds).execute(conn).await.map(drop)
}
