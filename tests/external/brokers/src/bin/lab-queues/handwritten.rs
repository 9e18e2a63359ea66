//! The baselines: one transaction with an inbox row per message, then an acknowledgement, on the broker's own client.
//!
//! Each task keeps its database connection, which avoids the pool's pings.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use handstamp_brokers::redis::GROUP;
use handstamp_brokers::variable;
use lapin::ConnectionProperties;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::types::FieldTable;
use redis::AsyncConnectionConfig;
use sqlx::{Connection, PgConnection, PgPool};
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::wallet;

/// The number of messages that each task fetches ahead.
pub const PREFETCH: u32 = 100;

/// A stream entry's id and fields.
type Entry = (String, HashMap<String, String>);

pub async fn rabbitmq(queue: &str, pool: &PgPool, tasks: u32) -> Result<()> {
    let broker =
        lapin::Connection::connect(&variable("RABBITMQ_URL")?, ConnectionProperties::default()).await?;
    let channel = broker.create_channel().await?;
    channel.basic_qos((PREFETCH * tasks).try_into()?, BasicQosOptions::default()).await?;
    let consumer = channel
        .basic_consume(
            queue.into(),
            "handwritten".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        )
        .await?;
    let consumer = Arc::new(Mutex::new(consumer));
    let mut running = JoinSet::<Result<()>>::new();
    for _ in 0..tasks {
        let (consumer, mut conn) = (Arc::clone(&consumer), pool.acquire().await?);
        running.spawn(async move {
            loop {
                let delivery = consumer.lock().await.next().await.context("the consumer was cancelled")??;
                let headers = delivery.properties.headers().as_ref();
                let event = headers.and_then(|headers| headers.inner().get("event_id")?.as_long_string());
                let event = str::from_utf8(event.context("the message has no event id")?.as_bytes())?;
                apply_once(&mut conn, event, &delivery.data).await?;
                delivery.ack(BasicAckOptions::default()).await?;
            }
        });
    }
    running.join_next().await.context("no task was started")??
}

pub async fn redis(stream: &str, pool: &PgPool, tasks: u32) -> Result<()> {
    let client = redis::Client::open(variable("REDIS_URL")?)?;
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let mut running = JoinSet::<Result<()>>::new();
    for _ in 0..tasks {
        let mut broker = client.get_multiplexed_async_connection_with_config(&config).await?;
        let (stream, mut conn) = (stream.to_owned(), pool.acquire().await?);
        running.spawn(async move {
            let mut read = redis::cmd("XREADGROUP");
            read.arg(("GROUP", GROUP, "handwritten", "COUNT", PREFETCH, "BLOCK", 0, "STREAMS", &stream, ">"));
            loop {
                let ((_, entries),): ((String, Vec<Entry>),) = read.query_async(&mut broker).await?;
                for (_, fields) in &entries {
                    apply_once(&mut conn, &fields["event_id"], fields["payload"].as_bytes()).await?;
                }
                // Unlike RabbitMQ's acknowledgement, this one is a round trip, so it covers the whole read.
                let ids: Vec<_> = entries.into_iter().map(|(id, _)| id).collect();
                redis::cmd("XACK").arg((&stream, GROUP, ids)).exec_async(&mut broker).await?;
            }
        });
    }
    running.join_next().await.context("no task was started")??
}

pub async fn apply_once(conn: &mut PgConnection, event: &str, payload: &[u8]) -> Result<()> {
    let mut transaction = conn.begin().await?;
    let claim =
        sqlx::query("INSERT INTO processed_messages VALUES ('wallet-credits', $1) ON CONFLICT DO NOTHING");
    if claim.bind(event).execute(&mut *transaction).await?.rows_affected() == 1 {
        wallet::apply(&mut transaction, event, &serde_json::from_slice(payload)?).await?;
    }
    Ok(transaction.commit().await?)
}
