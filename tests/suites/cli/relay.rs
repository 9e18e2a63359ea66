//! `handstamp relay`, for services without a worker.

use std::time::Duration;

use handstamp::{EventId, Inbox, Message, Record, apply, idempotent};
use handstamp_tests::{ChildProcess, Proxy, Signal, TestTopic, eventually, kafka_brokers, reached, unique};
use sqlx::Postgres;
use tokio::process::Command;

use crate::runner::{BINARY, CliRunner, migrated};

/// Publishes to the topic that its event is called after.
#[idempotent(consumer = "cli-publishes", key = header("event_id"))]
async fn publishes(EventId(topic): EventId, inbox: &mut Inbox<Postgres>) -> sqlx::Result<()> {
    inbox.publish(Record::to(topic).payload("{}")).await.map(drop)
}

#[tokio::test]
async fn relay_sends_events_published_without_a_worker() {
    let (database, topic) = (migrated().await, TestTopic::create(1).await);
    let message = Message::builder().header("event_id", topic.name()).build();
    apply::<publishes>(database.pool(), &message).await.expect("it is applied");
    let cli = CliRunner::on(&database.url()).and_kafka();
    for _ in 0..2 {
        let run = cli.run(["relay", "--once"]).await;
        assert_eq!((run.code, &*run.stderr), (0, ""));
    }
    assert_eq!(topic.read_all().await.len(), 1);
}

#[tokio::test]
async fn unsent_events_are_reported() {
    let database = migrated().await;
    let message = Message::builder().header("event_id", unique("missing")).build();
    apply::<publishes>(database.pool(), &message).await.expect("it is applied");
    let run = CliRunner::on(&database.url()).and_kafka().run(["relay", "--once"]).await;
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.stderr.contains("1 event(s) are left"), "{run:?}");
}

#[tokio::test]
async fn a_silent_database_does_not_delay_the_exit() {
    let (database, topic) = (migrated().await, TestTopic::create(1).await);
    let message = Message::builder().header("event_id", topic.name()).build();
    apply::<publishes>(database.pool(), &message).await.expect("it is applied");
    let proxy = Proxy::to(&database.options()).await;
    let mut command = Command::new(BINARY.as_path());
    command.args(["relay", "--brokers", &kafka_brokers()]).env("DATABASE_URL", proxy.url(database.options()));
    let mut relay = ChildProcess::spawn(command);
    // Its first line of output comes before it handles signals.
    eventually(Duration::from_secs(30), async || reached(topic.read_all().await.len().min(1), 1)).await;
    proxy.silence();
    relay.signal(Signal::Terminate);
    // Twice the deadline.
    assert_eq!(relay.wait(Duration::from_secs(10)).await.code(), Some(1), "{}", relay.output());
    assert!(relay.output().contains("the next relay sends what is left"), "{}", relay.output());
}
