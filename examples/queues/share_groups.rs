//! Applies each deposit from a Kafka share group once. A record has an `event_id` header and an amount as its value.
//!
//! ```sh
//! DATABASE_URL=postgres://… KAFKA_BROKERS=… QUEUE=deposits cargo run -p examples --example share-groups --features share-groups
//! ```

use anyhow::Context;
use handstamp::{Json, ShareGroup, Worker, idempotent};
use sqlx::{PgConnection, PgPool};

#[idempotent(consumer = "shared-credits", key = header("event_id"), order = none)]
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
    let source = ShareGroup::from_env(variable("QUEUE")?)?;
    Worker::builder(pool).consume_from::<credit>(source).run().await?;
    Ok(())
}
