//! The two writes that every variant makes per deposit, as in the Kafka benchmarks.

use anyhow::{Context, Result};
use handstamp::{EventId, Json, idempotent};
use serde_json::Value;
use sqlx::PgConnection;

pub async fn apply(conn: &mut PgConnection, event: &str, deposit: &Value) -> Result<()> {
    let account = deposit["account"].as_i64().context("the deposit has no account")?;
    let amount = deposit["amount"].as_i64().context("the deposit has no amount")?;
    sqlx::query("UPDATE accounts SET balance = balance + $1 WHERE id = $2")
        .bind(amount)
        .bind(account)
        .execute(&mut *conn)
        .await?;
    sqlx::query("INSERT INTO effects (event, account, amount) VALUES ($1, $2, $3)")
        .bind(event)
        .bind(account)
        .bind(amount)
        .execute(conn)
        .await?;
    Ok(())
}

#[idempotent(consumer = "wallet-credits", key = header("event_id"), batch = 500)]
pub async fn credit(
    EventId(event): EventId,
    Json(deposit): Json<Value>,
    conn: &mut PgConnection,
) -> Result<()> {
    apply(conn, &event, &deposit).await
}

#[idempotent(consumer = "wallet-credits", key = header("event_id"), batch = 500, order = key)]
pub async fn credit_by_key(
    EventId(event): EventId,
    Json(deposit): Json<Value>,
    conn: &mut PgConnection,
) -> Result<()> {
    apply(conn, &event, &deposit).await
}
