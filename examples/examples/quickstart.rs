//! A service: a Kafka topic applied to PostgreSQL, each event once. It needs the topic `wallet.deposits`, and a table:
//! `CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL)`.
//!
//! ```sh
//! KAFKA_BROKERS=localhost:9092 DATABASE_URL=postgres://… cargo run -p examples --example quickstart
//! ```

use anyhow::Context;
use handstamp::{Json, Kafka, Worker, idempotent};
use serde::Deserialize;
use sqlx::{PgConnection, PgPool};

#[derive(Deserialize)]
struct Deposit {
    account_id: i64,
    amount: i64,
}

// The balance and the event's id commit together; only then does the offset move.
#[idempotent(consumer = "quickstart-credits", key = header("event_id"))]
async fn credit(Json(deposit): Json<Deposit>, conn: &mut PgConnection) -> sqlx::Result<()> {
    // Upsert: an UPDATE of a missing account would succeed and lose the deposit.
    let credit = "INSERT INTO accounts (id, balance) VALUES ($1, $2)
                  ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + $2";
    sqlx::query(credit).bind(deposit.account_id).bind(deposit.amount).execute(conn).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let url = std::env::var("DATABASE_URL")
        .context("set DATABASE_URL to a PostgreSQL database with an `accounts` table")?;
    let pool = PgPool::connect(&url).await?;
    handstamp::migrate(&pool).await?;
    Worker::builder(pool)
        .kafka(Kafka::from_env()?)
        .consume::<credit>("wallet.deposits")
        .run() // until SIGTERM or Ctrl-C
        .await?;
    Ok(())
}
