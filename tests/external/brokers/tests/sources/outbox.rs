//! What every sink must do, checked through the same broker's source.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use handstamp::sink::{NewEvent, Sent};
use handstamp::source::Settle;
use handstamp::{
    BoxError, Inbox, Message, NatsSink, PubSubSink, RabbitMqSink, Record, RedisSink, ServiceBusSink, Sink,
    SnsSink, Source, SqsSink, Text, Worker, apply, idempotent,
};
use handstamp_brokers::nats::NatsQueue;
use handstamp_brokers::pubsub::PubSubQueue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::redis::RedisQueue;
use handstamp_brokers::service_bus::{ServiceBusQueue, connection_string};
use handstamp_brokers::sqs::Emulator::ElasticMq;
use handstamp_brokers::sqs::{SqsQueue, sns_client};
use handstamp_brokers::{Queue, variable};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{Sqlite, SqlitePool};
use tokio::sync::Notify;

use crate::calls::{WAIT, eventually, headers, numbers, opened, reaches, settle};
use crate::sinks::send;

const EVENTS: u32 = 18;

fn record(topic: &str, key: &str, number: u32) -> Record {
    Record::to(topic).key(key).event_id(format!("e{number}")).header("h", "v").payload(number.to_string())
}

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn order(Text(topic): Text, inbox: &mut Inbox<Sqlite>) -> sqlx::Result<()> {
    for (number, key) in (0..EVENTS).zip(["a", "b"].repeat(EVENTS as usize)) {
        inbox.publish(record(&topic, key, number).via("billing")).await?;
    }
    Ok(())
}

/// Receives this many different events, and returns each key's numbers in the order of their first arrival.
async fn receive(queue: &impl Queue, count: usize) -> Result<Vec<Vec<u32>>> {
    let (source, mut by_key) = (opened(queue).await?, BTreeMap::<_, Vec<u32>>::new());
    reaches(count, async || {
        let received = source.receive(10, WAIT).await?;
        for (delivery, number) in received.iter().zip(numbers(&received)) {
            let headers = headers(&delivery.message) + " ";
            assert!(
                headers.contains(&format!("event_id=e{number} ")) && headers.contains("h=v "),
                "{headers}"
            );
            let seen = by_key.entry(delivery.message.key().map(<[u8]>::to_vec)).or_default();
            if !seen.contains(&number) {
                seen.push(number);
            }
        }
        if !received.is_empty() {
            settle(&source, &received, Settle::Ack).await;
        }
        Ok(by_key.values().map(Vec::len).sum::<usize>())
    })
    .await?;
    source.close().await;
    Ok(by_key.into_values().collect())
}

/// Sends three events per call. The second call hangs once the broker has its events.
struct Hanging<S> {
    sink: S,
    has_sent: bool,
    hangs: Arc<Notify>,
}

impl<S: Sink> Sink for Hanging<S> {
    async fn send(&mut self, events: &[&NewEvent], limit: Duration) -> Result<Vec<Sent>, BoxError> {
        let mut results = self.sink.send(&events[..events.len().min(3)], limit).await?;
        if std::mem::replace(&mut self.has_sent, true) {
            self.hangs.notify_one();
            std::future::pending::<()>().await;
        }
        results.resize_with(events.len(), || Sent::Pending);
        Ok(results)
    }
}

/// Runs a relay, and drops all its tasks and sockets between a send and the deletion of those events.
fn kill_relay(options: SqliteConnectOptions, sink: impl Sink + 'static) -> Result<()> {
    let hangs = Arc::new(Notify::new());
    let sink = Hanging { sink, has_sent: false, hangs: Arc::clone(&hangs) };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let pool = SqlitePool::connect_with(options).await?;
        let worker = Worker::builder(pool).consume_enqueued::<order>().publish_to("billing", sink);
        let worker = tokio::spawn(worker.with_graceful_shutdown(std::future::pending::<()>()).run());
        tokio::select! {
            ended = worker => Err(anyhow!("the worker ended: {ended:?}")),
            hung = tokio::time::timeout(Duration::from_mins(2), hangs.notified()) => Ok(hung?),
        }
    })
}

async fn check_kills<S: Sink + 'static>(queue: &impl Queue, topic: &str, sinks: [S; 3]) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let options = SqliteConnectOptions::new()
        .filename(directory.path().join("inbox.db"))
        .create_if_missing(true)
        .busy_timeout(Duration::from_mins(1));
    let pool = SqlitePool::connect_with(options.clone()).await?;
    handstamp::migrate(&pool).await?;
    apply::<order>(&pool, &Message::builder().header("event_id", "1").payload(topic).build()).await?;

    let [killed @ .., sink] = sinks;
    for sink in killed {
        let options = options.clone();
        tokio::task::spawn_blocking(move || kill_relay(options, sink)).await??;
        let expire = sqlx::query("UPDATE handstamp_relay_leases SET expires_at = 0 WHERE expires_at > 0");
        assert_eq!(expire.execute(&pool).await?.rows_affected(), 1, "the relay died with its lease");
    }

    let worker = Worker::builder(pool).consume_enqueued::<order>().publish_to("billing", sink);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let health = worker.health();
    let worker =
        tokio::spawn(worker.with_graceful_shutdown(async { stopped.await.unwrap_or_default() }).run());
    // Negated, so that a shrinking outbox is progress.
    reaches(0, async || Ok(health.report().outbox.map_or(i128::MIN, |outbox| -i128::from(outbox.pending))))
        .await?;
    drop(stop);
    worker.await??;

    let expected = [0, 1].map(|first| (first..EVENTS).step_by(2).collect::<Vec<_>>());
    assert_eq!(receive(queue, EVENTS as usize).await?, expected);
    queue.delete().await
}

async fn check_refusals(
    queue: &impl Queue,
    topic: &str,
    mut sink: impl Sink,
    invalidate: fn(Record) -> Record,
) -> Result<()> {
    let records = [
        record(topic, "a", 0),
        record(&topic.replace("test-", "missing-"), "b", 1),
        record(topic, "b", 2),
        invalidate(record(topic, "a", 3)),
        record(topic, "a", 4),
        record(topic, "b", 5),
    ];
    assert_eq!(send(&mut sink, records).await?, "sent Topic sent Record pending sent");
    assert_eq!(receive(queue, 3).await?, [vec![0], vec![2, 5]]);
    queue.delete().await
}

async fn check_batches(queue: &impl Queue, topic: &str, mut sink: impl Sink) -> Result<()> {
    let records =
        (0..110).map(|number| Record::to(topic).payload("x".repeat(if number < 8 { 150_000 } else { 1 })));
    assert_eq!(send(&mut sink, records).await?, ["sent"; 110].join(" "));
    eventually(async || Ok(queue.backlog().await? == 110)).await?;
    queue.delete().await
}

fn oversized(record: Record) -> Record {
    record.payload("x".repeat(10_000_001))
}

fn second_key(record: Record) -> Record {
    record.header("key", "other")
}

macro_rules! suite {
    ($name:ident, $queue:ident = $create:expr, $topic:expr, $sink:expr, $invalidate:expr) => {
        mod $name {
            use super::*;

            #[tokio::test]
            async fn killed_relays_lose_and_reorder_nothing() -> Result<()> {
                let $queue = $create.await?;
                Box::pin(check_kills(&$queue, $topic, [$sink, $sink, $sink])).await
            }

            #[tokio::test]
            async fn a_refusal_blocks_only_its_key_or_topic() -> Result<()> {
                let $queue = $create.await?;
                Box::pin(check_refusals(&$queue, $topic, $sink, $invalidate)).await
            }

            #[tokio::test]
            async fn many_and_large_events_arrive_once() -> Result<()> {
                let $queue = $create.await?;
                Box::pin(check_batches(&$queue, $topic, $sink)).await
            }
        }
    };
}

suite!(
    rabbitmq,
    queue = RabbitQueue::create("quorum"),
    queue.name(),
    RabbitMqSink::new(variable("RABBITMQ_URL")?),
    second_key
);
suite!(
    nats,
    queue = NatsQueue::ordered(),
    &queue.subject("a"),
    NatsSink::new(variable("NATS_URL")?),
    oversized
);
suite!(redis, queue = RedisQueue::create(), queue.name(), RedisSink::new(variable("REDIS_URL")?), second_key);
suite!(
    sqs,
    queue = SqsQueue::fifo(ElasticMq),
    queue.name(),
    SqsSink::new().client(ElasticMq.client()?),
    second_key
);
suite!(
    sns,
    queue = SqsQueue::behind_fifo_sns(),
    queue.topic()?,
    SnsSink::new().client(sns_client()?),
    |record| record.payload("x".repeat(1_100_000))
);
suite!(
    pubsub,
    queue = PubSubQueue::create(),
    &queue.topic,
    PubSubSink::new().emulator(&variable("PUBSUB_EMULATOR_HOST")?),
    oversized
);
suite!(
    service_bus,
    queue = ServiceBusQueue::with_sessions(),
    queue.name(),
    ServiceBusSink::new(connection_string()?),
    oversized
);
