//! The baseline on JetStream: each task pulls a batch, and acknowledges each message after its transaction.

use anyhow::{Context, Result};
use futures_util::StreamExt;
use handstamp_brokers::nats::{call, connect};
use handstamp_brokers::variable;
use serde_json::json;
use sqlx::PgPool;
use tokio::task::JoinSet;

use crate::handwritten::{PREFETCH, apply_once};

pub async fn run(stream: &str, pool: &PgPool, tasks: u32) -> Result<()> {
    let client = connect(&variable("NATS_URL")?).await?;
    // The fixture's consumer would deliver to one task only.
    let config = json!({ "durable_name": "handwritten", "ack_policy": "explicit", "max_ack_pending": -1 });
    let request = json!({ "stream_name": stream, "config": config });
    call(&client, &format!("CONSUMER.CREATE.{stream}.handwritten"), Some(request)).await?;
    let mut running = JoinSet::<Result<()>>::new();
    for _ in 0..tasks {
        let (client, mut conn) = (client.clone(), pool.acquire().await?);
        let pull = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.handwritten");
        running.spawn(async move {
            let inbox = client.new_inbox();
            let mut messages = client.subscribe(inbox.clone()).await?;
            loop {
                client.publish_with_reply(pull.clone(), inbox.clone(), PREFETCH.to_string().into()).await?;
                for _ in 0..PREFETCH {
                    let message = messages.next().await.context("the connection closed")?;
                    let event = message.headers.as_ref().and_then(|headers| headers.get("event_id"));
                    let event = event.context("the message has no event id")?;
                    apply_once(&mut conn, event.as_str(), &message.payload).await?;
                    client
                        .publish(message.reply.context("the message has no reply subject")?, "+ACK".into())
                        .await?;
                }
            }
        });
    }
    running.join_next().await.context("no task was started")??
}
