//! What `doctor` and the console say during an incident.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use axum::handler::Handler as _;
use axum::http::request::Parts;
use handstamp::{BoxError, Kafka, Outbox, Signature, Verifier, VerifyError, Worker, idempotent, webhook};
use handstamp_tests::{Record, Running, TestTopic, eventually, kafka_brokers, unique};
use sqlx::PgConnection;

use crate::console_server::ConsoleServer;
use crate::role::execute;
use crate::runner::{CliRunner, credit, migrated};

#[idempotent(consumer = "orders", key = header("event_id"))]
async fn order(connection: &mut PgConnection) -> Result<(), BoxError> {
    sqlx::query("SELECT 1").execute(connection).await?;
    Err("the tax service is down".into())
}

pub async fn doctor_fails_with(cli: &CliRunner, phrases: &[&str]) {
    eventually(Duration::from_mins(2), async || {
        let run = cli.run(["doctor"]).await;
        ensure!(run.code == 1 && phrases.iter().all(|phrase| run.stdout.contains(phrase)), "{run:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn an_open_breaker_and_then_a_dead_worker_are_reported() {
    let (database, topic) = (migrated().await, TestTopic::create(1).await);
    let earlier = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap() - 3 * 3_600_000 - 600_000;
    topic
        .produce_all((0..50).map(|id| {
            Record::new("1").key(id.to_string()).header("event_id", id.to_string()).timestamp(earlier)
        }))
        .await;
    let builder = Worker::builder(database.pool().clone()).kafka(Kafka::new(kafka_brokers()));
    let worker = Running::start(builder.group_prefix(&*unique("group")).consume::<order>(topic.name()));
    let (cli, console) = (
        CliRunner::on(&database.url()),
        ConsoleServer::start(&database.url(), &["--brokers", &kafka_brokers()]).await,
    );
    doctor_fails_with(&cli, &["`orders` is degraded", "messages fail: the tax service is down"]).await;
    console
        .wait_for(
            "/",
            &["messages fail: the tax service is down", "Failures per minute", " parked", "oldest 3 h"],
        )
        .await;

    worker.stop().await.unwrap();
    assert!(cli.run(["doctor"]).await.done().contains("shut down"));
    execute(database.pool(), "UPDATE handstamp.heartbeats SET seen_at = seen_at - 600").await;
    execute(database.pool(), "UPDATE handstamp.progress SET updated_at = now() - interval '1 hour'").await;
    doctor_fails_with(&cli, &["shut down 10 min ago"]).await;
    execute(database.pool(), "UPDATE handstamp.heartbeats SET status = '{}', seen_at = seen_at - 40").await;
    let parked = cli.json(["dlq", "list", "--json"]).await.as_array().unwrap().len();
    doctor_fails_with(
        &cli,
        &["`orders` has no running worker", "went silent", &format!("{parked} dead letters")],
    )
    .await;
    assert!(
        cli.run(["dlq", "replay", "orders", "--dry-run"])
            .await
            .done()
            .contains(&format!("would replay {parked}"))
    );
    assert!(cli.run(["dlq", "replay", "order"]).await.refused().contains("registered consumers: orders"));
    console.stop().await;
}

pub struct Anyone;

impl Verifier for Anyone {
    async fn verify(&self, _: &Parts, _: &[u8]) -> Result<(), VerifyError> {
        Ok(())
    }
}

#[tokio::test]
async fn the_console_shows_webhooks_and_the_applications_events() {
    let database = migrated().await;
    let endpoint = webhook::<credit>(database.pool(), Signature::custom(Anyone));
    for id in ["a", "b", "a"] {
        let request = axum::http::Request::post("/").header("event_id", id).body("{}".into()).unwrap();
        assert!(endpoint.clone().call(request, ()).await.status().is_success());
    }
    let mut connection = database.pool().acquire().await.unwrap();
    Outbox::without_relay().publish(&mut *connection, handstamp::Record::to("orders")).await.unwrap();
    execute(database.pool(), "UPDATE handstamp.outbox SET written_at = now() - interval '1 hour'").await;
    let console = ConsoleServer::start(&database.url(), &[]).await;
    console.wait_for("/", &["2 applied 1 duplicate", "outbox of (application) via kafka: 1 pending"]).await;
    assert!(
        CliRunner::on(&database.url())
            .run(["outbox", "list", "(application)"])
            .await
            .done()
            .contains("orders")
    );
    console.stop().await;
}
