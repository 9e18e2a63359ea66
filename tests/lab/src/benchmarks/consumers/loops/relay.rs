//! A conventional polling relay. It commits a batch's deletion once Kafka has acknowledged it.

use std::time::Duration;

use anyhow::{Context, Result};
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use sqlx::Connection;
use tokio::time::sleep;

use super::super::Task;
use super::table;

const BATCH: u16 = 4_000;
/// The same as handstamp's.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub async fn run(task: &Task) -> Result<()> {
    let producer: FutureProducer = ClientConfig::new()
        .set("bootstrap.servers", &task.source.brokers)
        .set("enable.idempotence", "true")
        .create()?;
    let mut connection = task.pool.acquire().await?.detach();
    loop {
        let mut transaction = connection.begin().await?;
        let rows = table::take(&mut transaction, BATCH).await?;
        let mut deliveries = Vec::new();
        for (event, key, payload) in &rows {
            let headers = OwnedHeaders::new().insert(Header { key: "event_id", value: Some(event) });
            let record = FutureRecord::to(&task.source.topic).key(key).payload(payload).headers(headers);
            deliveries.push(producer.send_result(record).map_err(|(error, _)| error)?);
        }
        for delivery in deliveries {
            delivery.await.context("the producer was dropped")?.map_err(|(error, _)| error)?;
        }
        transaction.commit().await?;
        if rows.len() < usize::from(BATCH) {
            sleep(POLL_INTERVAL).await;
        }
    }
}
