//! Two services and two topics: an order is stored and its invoice published in one transaction, and each invoice is stored once.
//!
//! ```sh
//! eval "$(tests/services env)"      # after `tests/services up`
//! cargo run -p examples --example pipeline
//! ```

use anyhow::Context;
use handstamp::{BoxError, Inbox, Json, Kafka, Partitioner, Publisher, Record, Worker, idempotent};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, PgPool, Postgres};

const ORDERS: &str = "pipeline.orders";
const INVOICES: &str = "pipeline.invoices";

#[derive(Deserialize, Serialize)]
struct Order {
    id: i64,
    cents: i64,
}

/// Publishes the invoice if and only if the order commits.
#[idempotent(consumer = "pipeline-orders", key = header("event_id"))]
async fn order(Json(order): Json<Order>, inbox: &mut Inbox<Postgres>) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO pipeline_orders VALUES ($1, $2)")
        .bind(order.id)
        .bind(order.cents)
        .execute(&mut **inbox)
        .await?;
    inbox.publish(Record::to(INVOICES).key(order.id.to_string()).json(&order)?).await?;
    Ok(())
}

/// Another service, with its own inbox: an invoice that is published twice is stored once.
#[idempotent(consumer = "pipeline-invoices", key = header("event_id"))]
async fn invoice(Json(order): Json<Order>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO pipeline_invoices VALUES ($1, $2)")
        .bind(order.id)
        .bind(order.cents)
        .execute(conn)
        .await?;
    println!("invoice {}: {} cents", order.id, order.cents);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("DATABASE_URL")
        .context("set DATABASE_URL to a PostgreSQL URL; `tests/services env` prints one")?;
    let pool = PgPool::connect(&url).await?;
    let kafka = Kafka::from_env()?.partitioner(Partitioner::Java);
    handstamp::migrate(&pool).await?;
    let tables = "CREATE TABLE IF NOT EXISTS pipeline_orders (id int8, cents int8);
                  CREATE TABLE IF NOT EXISTS pipeline_invoices (id int8, cents int8)";
    sqlx::raw_sql(tables).execute(&pool).await?;

    create_topics(&[ORDERS, INVOICES]).await?;
    let publisher = Publisher::new(&kafka)?;
    for id in 1..=3 {
        publisher.publish(Record::to(ORDERS).json(&Order { id, cents: 100 * id })?).await?;
    }
    // Runs until Ctrl-C.
    Worker::builder(pool).kafka(kafka).consume::<order>(ORDERS).consume::<invoice>(INVOICES).run().await?;
    Ok(())
}

/// Creates the topics unless they exist.
async fn create_topics(names: &[&str]) -> anyhow::Result<()> {
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", std::env::var("KAFKA_BROKERS")?).create()?;
    let topics: Vec<_> =
        names.iter().map(|name| NewTopic::new(name, 2, TopicReplication::Fixed(1))).collect();
    admin.create_topics(&topics, &AdminOptions::new()).await?;
    Ok(())
}
