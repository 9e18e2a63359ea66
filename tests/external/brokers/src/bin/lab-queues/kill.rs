//! The consumers that the lab kills. They print `received EVENT` for each delivery and `called` for each handler call.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use handstamp::source::{Backlog, Delivery, Demand, Settle, Settled, SourceError, Terms, async_trait};
use handstamp::{EventId, Json, Message, Source, Worker, idempotent};
use serde_json::Value;
use sqlx::{PgConnection, PgPool};
use tokio::time::sleep;

use crate::wallet;

const HANDLER_PAUSE: Duration = Duration::from_millis(1);
/// On loopback, few kills would otherwise fall between a batch's COMMIT and its acknowledgement.
const ACK_DELAY: Duration = Duration::from_millis(100);
/// The number of messages that the consumer without an inbox receives and acknowledges at once. It is SQS's maximum.
const RECEIVE: usize = 10;

#[idempotent(consumer = "wallet-credits", key = header("event_id"), batch = 500)]
async fn credit(EventId(event): EventId, Json(deposit): Json<Value>, conn: &mut PgConnection) -> Result<()> {
    apply(conn, &event, &deposit).await
}

async fn apply(conn: &mut PgConnection, event: &str, deposit: &Value) -> Result<()> {
    println!("called");
    wallet::apply(conn, event, deposit).await?;
    sleep(HANDLER_PAUSE).await;
    Ok(())
}

pub async fn with_inbox(source: impl Source, pool: PgPool) -> Result<()> {
    Ok(Worker::builder(pool).consume_from::<credit>(Observed { source, ack_delay: ACK_DELAY }).run().await?)
}

/// Commits each message and acknowledges it afterwards, which applies it at least once.
pub async fn without_inbox(source: impl Source, pool: PgPool) -> Result<()> {
    let source = Observed { source, ack_delay: Duration::ZERO };
    source.open(&Demand::new("wallet-credits")).await?;
    loop {
        let deliveries = match source.receive(RECEIVE, Duration::from_secs(1)).await {
            Ok(deliveries) if deliveries.is_empty() => continue,
            Err(SourceError::Unavailable(error)) => {
                eprintln!("reconnecting: {error}");
                source.open(&Demand::new("wallet-credits")).await?;
                continue;
            }
            received => received?,
        };
        for Delivery { message, .. } in &deliveries {
            let deposit = serde_json::from_slice(message.payload().context("the message has no payload")?)?;
            let mut transaction = pool.begin().await?;
            apply(&mut transaction, &event_id(message), &deposit).await?;
            transaction.commit().await?;
        }
        let receipts: Vec<_> = deliveries.iter().map(|delivery| &delivery.receipt).collect();
        source.settle(&receipts, Settle::Ack).await;
    }
}

fn event_id(message: &Message) -> String {
    String::from_utf8_lossy(message.headers().get_all("event_id").flatten().next().unwrap_or_default())
        .into_owned()
}

/// Prints a source's deliveries and delays its acknowledgements.
pub struct Observed<S> {
    pub source: S,
    pub ack_delay: Duration,
}

#[async_trait]
impl<S: Source> Source for Observed<S> {
    type Receipt = S::Receipt;

    fn name(&self) -> String {
        self.source.name()
    }

    async fn open(&self, demand: &Demand) -> Result<Terms, SourceError> {
        self.source.open(demand).await
    }

    async fn receive(&self, room: usize, wait: Duration) -> Result<Vec<Delivery<S::Receipt>>, SourceError> {
        let deliveries = self.source.receive(room, wait).await?;
        for delivery in &deliveries {
            println!("received {}", event_id(&delivery.message));
        }
        Ok(deliveries)
    }

    async fn settle(&self, receipts: &[&S::Receipt], how: Settle) -> Vec<Settled> {
        if how == Settle::Ack {
            sleep(self.ack_delay).await;
        }
        self.source.settle(receipts, how).await
    }

    async fn done_until(&self) -> Result<Option<SystemTime>, SourceError> {
        self.source.done_until().await
    }

    async fn backlog(&self) -> Result<Backlog, SourceError> {
        self.source.backlog().await
    }

    async fn set_prefetch(&self, messages: usize) {
        self.source.set_prefetch(messages).await;
    }

    async fn pause(&self) {
        self.source.pause().await;
    }

    async fn close(&self) {
        self.source.close().await;
    }
}
