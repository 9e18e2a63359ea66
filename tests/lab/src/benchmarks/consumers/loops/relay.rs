//! Hand-written relays. Each commits a batch's deletion once Kafka has acknowledged it.

use std::time::Duration;

use anyhow::{Context, Result};
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use sqlx::Connection;
use tokio::time::sleep;

use super::super::Task;
use super::table::{self, Row};

const BATCH: u16 = 4_000;
/// The same as handstamp's.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A conventional polling relay.
pub async fn run(task: &Task, topic: &str, poll_interval: Duration) -> Result<()> {
    let producer = producer(task)?;
    let mut connection = task.pool.acquire().await?.detach();
    loop {
        let mut transaction = connection.begin().await?;
        let rows = table::take(&mut transaction, BATCH).await?;
        send(&producer, topic, &rows).await?;
        transaction.commit().await?;
        if rows.len() < usize::from(BATCH) {
            sleep(poll_interval).await;
        }
    }
}

/// A relay for a table that no transaction writes to, which lets it delete a range of ids.
pub async fn drain(task: &Task) -> Result<()> {
    let oldest = "SELECT id, event, key, payload FROM pending ORDER BY id LIMIT 5000 FOR UPDATE SKIP LOCKED";
    let producer = producer(task)?;
    let mut connection = task.pool.acquire().await?.detach();
    loop {
        let mut transaction = connection.begin().await?;
        let rows: Vec<(i64, String, String, String)> =
            sqlx::query_as(oldest).fetch_all(&mut *transaction).await?;
        let Some(&(last, ..)) = rows.last() else { break };
        let rows: Vec<Row> = rows.into_iter().map(|(_, event, key, payload)| (event, key, payload)).collect();
        send(&producer, &task.source.topic, &rows).await?;
        sqlx::query("DELETE FROM pending WHERE id <= $1").bind(last).execute(&mut *transaction).await?;
        transaction.commit().await?;
    }
    // The parent process terminates this one.
    std::future::pending().await
}

fn producer(task: &Task) -> Result<FutureProducer> {
    Ok(ClientConfig::new()
        .set("bootstrap.servers", &task.source.brokers)
        .set("enable.idempotence", "true")
        // The same as handstamp's.
        .set("linger.ms", "1")
        .create()?)
}

async fn send(producer: &FutureProducer, topic: &str, rows: &[Row]) -> Result<()> {
    let mut deliveries = Vec::new();
    for (event, key, payload) in rows {
        let headers = OwnedHeaders::new().insert(Header { key: "event_id", value: Some(event) });
        let record = FutureRecord::to(topic).key(key).payload(payload).headers(headers);
        deliveries.push(producer.send_result(record).map_err(|(error, _)| error)?);
    }
    for delivery in deliveries {
        delivery.await.context("the producer was dropped")?.map_err(|(error, _)| error)?;
    }
    Ok(())
}
