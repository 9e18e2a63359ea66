//! Slow reports run concurrently without blocking their partition.
//!
//! ```sh
//! eval "$(tests/services env)"      # after `tests/services up`
//! cargo run -p examples --example report
//! ```

use std::time::Duration;

use anyhow::Context;
use handstamp::{Json, Kafka, Partitioner, Publisher, Record, Worker, idempotent};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use serde::{Deserialize, Serialize};
use sqlx::{PgConnection, PgPool};

const TOPIC: &str = "example.reports";

#[derive(Deserialize, Serialize)]
struct Wanted {
    year: i32,
}

// The request is stored before its offset is committed. Two processes run four reports at a time.
#[idempotent(consumer = "example-reports", key = header("event_id"), mode = stored, workers = 2, timeout = "30 minutes")]
async fn report(Json(wanted): Json<Wanted>, conn: &mut PgConnection) -> sqlx::Result<()> {
    println!("{}: started", wanted.year);
    tokio::time::sleep(Duration::from_secs(5)).await;
    sqlx::query("INSERT INTO example_reports VALUES ($1)").bind(wanted.year).execute(conn).await?;
    println!("{}: done", wanted.year);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::var("DATABASE_URL")
        .context("set DATABASE_URL to a PostgreSQL URL; `tests/services env` prints one")?;
    let pool = PgPool::connect(&url).await?;
    let kafka = Kafka::from_env()?.partitioner(Partitioner::Java);
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE IF NOT EXISTS example_reports (year int4)").execute(&pool).await?;

    create_topic(TOPIC).await?;
    let publisher = Publisher::new(&kafka)?;
    for year in 2023..=2026 {
        publisher.publish(Record::to(TOPIC).json(&Wanted { year })?).await?;
    }
    // After Ctrl-C, reports get 10 seconds to finish. The next worker restarts any that do not.
    Worker::builder(pool).kafka(kafka).consume::<report>(TOPIC).run().await?;
    Ok(())
}

/// Creates the topic unless it exists.
async fn create_topic(name: &str) -> anyhow::Result<()> {
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", std::env::var("KAFKA_BROKERS")?).create()?;
    admin.create_topics([&NewTopic::new(name, 2, TopicReplication::Fixed(1))], &AdminOptions::new()).await?;
    Ok(())
}
