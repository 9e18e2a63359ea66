//! `handstamp relay`, for services without a worker.

use std::time::Duration;

use handstamp::{EventId, Inbox, Message, Record, apply, idempotent};
use handstamp_tests::{ChildProcess, Proxy, Signal, TestTopic, eventually, kafka_brokers, reached, unique};
use sqlx::Postgres;
use tokio::process::Command;

use crate::runner::{BINARY, CliRunner, migrated};

const SOON: Duration = Duration::from_mins(2);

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

/// Starts a relay, and keeps only its standard error.
fn start_relay(url: &str) -> ChildProcess {
    let mut command = Command::new(BINARY.as_path());
    command.args(["relay", "--brokers", &kafka_brokers()]).env("DATABASE_URL", url).env_remove("RUST_LOG");
    ChildProcess::spawn_with_callback(command, |_| {})
}

async fn publish(pool: &sqlx::PgPool, topic: &str) {
    let message = Message::builder().header("event_id", topic).build();
    apply::<publishes>(pool, &message).await.expect("it is applied");
}

#[tokio::test]
async fn a_running_relay_names_a_missing_topic() {
    let (database, topic) = (migrated().await, TestTopic::named(&kafka_brokers(), &unique("missing")));
    publish(database.pool(), topic.name()).await;
    let mut relay = start_relay(&database.url());
    relay.wait_for_line("does not exist: create it", SOON).await;
    topic.make(1).await;
    eventually(SOON, async || reached(topic.read_all().await.len().min(1), 1)).await;
    relay.kill().await;
}

#[tokio::test]
async fn a_pool_timeout_names_the_refused_connection() {
    // The socket reserves a port without listening on it.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let pool = sqlx::postgres::PgPoolOptions::new().acquire_timeout(Duration::from_millis(100));
    let pool = pool.connect_lazy(&format!("postgres://app@{}/app", socket.local_addr().unwrap())).unwrap();
    let reading = handstamp_inbox::outbox::depths(&pool).await.map(drop).unwrap_err();
    let acquiring = handstamp_inbox::db::acquire(&pool).await.map(drop).unwrap_err();
    for failure in [reading, acquiring] {
        assert!(failure.to_string().contains("Connection refused"), "{failure}");
    }
}

#[tokio::test]
async fn an_event_without_a_topic_blocks_only_itself() {
    let (database, topic) = (migrated().await, TestTopic::create(1).await);
    sqlx::query("SELECT handstamp.publish('', 'payload'::text)").execute(database.pool()).await.unwrap();
    publish(database.pool(), topic.name()).await;
    let cli = CliRunner::on(&database.url()).and_kafka();
    let run = cli.run(["relay", "--once"]).await;
    let listed = cli.paste(run.refused(), "handstamp outbox list", "--json").await;
    assert!(listed.stdout.contains("Invalid topic"), "{listed:?}");
    assert!(!topic.read_all().await.is_empty());
}
