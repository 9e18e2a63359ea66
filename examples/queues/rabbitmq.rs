//! Applies each deposit from a RabbitMQ queue once. A message has an `event_id` and an amount as its payload.
//!
//! ```sh
//! DATABASE_URL=postgres://… RABBITMQ_URL=amqp://… QUEUE=deposits cargo run -p examples --example rabbitmq --features rabbitmq
//! ```

use anyhow::Context;
use handstamp::{Json, RabbitMq, Worker, idempotent};
use sqlx::{PgConnection, PgPool};

#[idempotent(consumer = "rabbitmq-credits", key = header("event_id"))]
async fn credit(Json(amount): Json<i64>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO deposits (amount) VALUES ($1)").bind(amount).execute(conn).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let variable = |name| std::env::var(name).with_context(|| format!("set {name}"));
    let pool = PgPool::connect(&variable("DATABASE_URL")?).await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS deposits (amount bigint NOT NULL)").execute(&pool).await?;
    handstamp::migrate(&pool).await?;
    let source = RabbitMq::new(variable("RABBITMQ_URL")?, variable("QUEUE")?);
    Worker::builder(pool).consume_from::<credit>(source).run().await?;
    Ok(())
}
