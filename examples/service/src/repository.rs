//! The service's SQL. Endpoints and handlers share it, and it knows nothing about messages.

use serde::{Deserialize, Serialize};
use sqlx::{PgExecutor, PgTransaction};

#[derive(Clone, Debug, Serialize, Deserialize, sqlx::FromRow)]
pub struct Order {
    /// The client chooses it, so that it can safely repeat a request.
    pub id: String,
    pub sku: String,
    pub quantity: i32,
    #[serde(skip_deserializing)]
    pub paid: bool,
}

pub async fn find_order(db: impl PgExecutor<'_>, id: &str) -> sqlx::Result<Option<Order>> {
    sqlx::query_as("SELECT id, sku, quantity, paid FROM orders WHERE id = $1")
        .bind(id)
        .fetch_optional(db)
        .await
}

/// Returns `false` if an order has this id.
pub async fn insert_order(tx: &mut PgTransaction<'_>, order: &Order) -> sqlx::Result<bool> {
    let insert =
        sqlx::query("INSERT INTO orders (id, sku, quantity) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING");
    let inserted = insert.bind(&order.id).bind(&order.sku).bind(order.quantity).execute(&mut **tx).await?;
    Ok(inserted.rows_affected() == 1)
}

/// Returns `false` if the order is missing or already paid.
pub async fn mark_paid(db: impl PgExecutor<'_>, id: &str) -> sqlx::Result<bool> {
    let update = sqlx::query("UPDATE orders SET paid = true WHERE id = $1 AND NOT paid");
    Ok(update.bind(id).execute(db).await?.rows_affected() == 1)
}

pub async fn reserve_stock(tx: &mut PgTransaction<'_>, sku: &str, quantity: i32) -> sqlx::Result<()> {
    let reserve = sqlx::query(
        "INSERT INTO stock (sku, reserved) VALUES ($1, $2)
         ON CONFLICT (sku) DO UPDATE SET reserved = stock.reserved + excluded.reserved",
    );
    reserve.bind(sku).bind(quantity).execute(&mut **tx).await.map(drop)
}

pub async fn insert_shipment(
    tx: &mut PgTransaction<'_>,
    order_id: &str,
    warehouse: &str,
) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO shipments (order_id, warehouse) VALUES ($1, $2)");
    insert.bind(order_id).bind(warehouse).execute(&mut **tx).await.map(drop)
}
