//! A handler's events reach a real broker through the outbox.

use anyhow::Result;
use handstamp::{Inbox, Message, RabbitMqSink, Record, Sink, SqsSink, Text, Worker, apply, idempotent};
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::sqs::Emulator::ElasticMq;
use handstamp_brokers::sqs::SqsQueue;
use handstamp_brokers::{Queue, variable};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Sqlite, SqlitePool};

use crate::calls::{eventually, headers, numbers, opened, take};

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn order(Text(queue): Text, inbox: &mut Inbox<Sqlite>) -> sqlx::Result<()> {
    for payload in ["0", "1", "2"] {
        inbox.publish(Record::to(&queue).via("billing").key("a").payload(payload)).await?;
    }
    Ok(())
}

async fn relays_in_order(queue: impl Queue, sink: impl Sink + 'static) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let options =
        SqliteConnectOptions::new().filename(directory.path().join("inbox.db")).create_if_missing(true);
    let pool = SqlitePool::connect_with(options).await?;
    handstamp::migrate(&pool).await?;
    let message = Message::builder().header("event_id", "1").payload(queue.name()).build();
    apply::<order>(&pool, &message).await?;

    let worker = Worker::builder(pool).consume_enqueued::<order>().publish_to("billing", sink);
    let (health, (stop, stopped)) = (worker.health(), tokio::sync::oneshot::channel::<()>());
    let worker =
        tokio::spawn(worker.with_graceful_shutdown(async { stopped.await.unwrap_or_default() }).run());
    eventually(async || Ok(health.report().outbox.is_some_and(|outbox| outbox.pending == 0))).await?;
    drop(stop);
    worker.await??;

    let received = take(&opened(&queue).await?, 3).await?;
    assert_eq!(numbers(&received), [0, 1, 2]);
    assert!(received.iter().all(|delivery| headers(&delivery.message).contains("event_id=")));
    queue.delete().await
}

#[tokio::test]
async fn the_outbox_publishes_to_rabbitmq() -> Result<()> {
    relays_in_order(RabbitQueue::create("quorum").await?, RabbitMqSink::new(variable("RABBITMQ_URL")?)).await
}

#[tokio::test]
async fn the_outbox_publishes_to_sqs() -> Result<()> {
    relays_in_order(SqsQueue::fifo(ElasticMq).await?, SqsSink::new().client(ElasticMq.client()?)).await
}
