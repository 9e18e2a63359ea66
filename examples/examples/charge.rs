//! A card is charged once, although the process dies between the charge and its receipt.
//!
//! ```sh
//! eval "$(tests/services env)"      # after `tests/services up`: leases need PostgreSQL
//! cargo run -p examples --example charge
//! ```

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use handstamp::{BoxError, Effects, Json, Message, State, apply_with_state, idempotent};
use serde::Deserialize;
use sqlx::PgPool;

#[derive(Deserialize)]
struct Order {
    id: i64,
    cents: i64,
}

/// A payment provider that charges once per idempotency key.
#[derive(Clone, Default)]
struct Payments(Arc<Mutex<BTreeSet<String>>>);

impl Payments {
    fn charge(&self, key: &str, cents: i64) {
        let new = self.0.lock().expect("the lock is not poisoned").insert(key.to_owned());
        println!(
            "{key}: {}",
            if new { format!("charged {cents} cents") } else { "already charged".to_owned() }
        );
    }
}

#[idempotent(consumer = "example-charges", key = header("event_id"), effect = lease("2 seconds"), on_unknown = retry)]
async fn charge(
    Json(order): Json<Order>,
    State(payments): State<Payments>,
    fx: &mut Effects,
) -> Result<(), BoxError> {
    payments.charge(&fx.call().idempotency_key, order.cents);
    if !fx.call().may_have_acted {
        // Simulate a crash after the charge.
        std::future::pending::<()>().await;
    }
    fx.execute("INSERT INTO example_receipts (order_id) VALUES ($1)", (order.id,));
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("DATABASE_URL")
        .context("set DATABASE_URL to a PostgreSQL URL; `tests/services env` prints one")?;
    let pool = PgPool::connect(&url).await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE IF NOT EXISTS example_receipts (order_id int8)").execute(&pool).await?;

    let payments = Payments::default();
    let event_id = uuid::Uuid::now_v7().to_string();
    let order =
        Message::builder().header("event_id", event_id).payload(r#"{"id": 7, "cents": 1250}"#).build();
    let dies = apply_with_state::<charge>(&pool, &payments, &order);
    let _ = tokio::time::timeout(Duration::from_secs(1), dies).await;
    // Kafka delivers it again, until it is applied.
    loop {
        match apply_with_state::<charge>(&pool, &payments, &order).await {
            Ok(disposition) => break println!("{disposition:?}"),
            Err(waits) => println!("{waits}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}
