//! Runs the examples on PostgreSQL. The SQS example would use the default credential chain, so it is only compiled.

use anyhow::{Context, Result, ensure};
use handstamp::Message;
use handstamp_brokers::nats::NatsQueue;
use handstamp_brokers::pubsub::PubSubQueue;
use handstamp_brokers::rabbitmq::RabbitQueue;
use handstamp_brokers::redis::RedisQueue;
use handstamp_brokers::service_bus::ServiceBusQueue;
use handstamp_brokers::share_groups::ShareTopic;
use handstamp_brokers::{Queue, unique_name, variable};
use sqlx::{AssertSqlSafe, PgPool};
use tokio::process::Command;

use crate::calls::{eventually, reaches};

/// A broker that a test may kill.
struct PrivateBroker {
    service: &'static str,
    state: tempfile::TempDir,
}

impl PrivateBroker {
    /// Returns the broker and its URL.
    fn start(service: &'static str) -> Result<(Self, String)> {
        let broker = Self { service, state: tempfile::tempdir()? };
        broker.run("up")?;
        let url = broker.run("status")?.split_whitespace().last().context("no URL")?.to_owned();
        Ok((broker, url))
    }

    fn crash(&self) -> Result<()> {
        self.run("kill")?;
        self.run("up").map(drop)
    }

    fn run(&self, command: &str) -> Result<String> {
        let output = std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../services"))
            .args(["--only", self.service, command])
            .env("SERVICES_DIR", self.state.path())
            .env_remove(format!("{}_URL", self.service.to_uppercase()))
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Drop for PrivateBroker {
    fn drop(&mut self) {
        if let Err(error) = self.run("purge") {
            eprintln!("{error}");
        }
    }
}

/// Publishes each deposit twice, and calls `interrupt` while the example is in the middle of them.
async fn applies_each_deposit_once(
    example: &mut Command,
    queue: &impl Queue,
    deposits: i64,
    interrupt: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (mut url, name) = (reqwest::Url::parse(&variable("DATABASE_URL")?)?, unique_name());
    let server = PgPool::connect(url.as_str()).await?;
    sqlx::raw_sql(AssertSqlSafe(format!(r#"CREATE DATABASE "{name}""#))).execute(&server).await?;
    url.set_path(&name);
    let pool = PgPool::connect(url.as_str()).await?;
    sqlx::raw_sql(
        "CREATE TABLE deposits (amount bigint NOT NULL); \
         CREATE UNIQUE INDEX ON deposits (amount) WHERE amount = 100",
    )
    .execute(&pool)
    .await?;
    // This uncommitted row blocks the handler at the 100th deposit.
    let mut blocker = pool.begin().await?;
    sqlx::query("INSERT INTO deposits VALUES (100)").execute(&mut *blocker).await?;

    let deposit = |amount: i64| {
        Message::builder().header("event_id", amount.to_string()).payload(amount.to_string()).build()
    };
    queue
        .publish(&(1..=deposits).flat_map(|amount| [deposit(amount), deposit(amount)]).collect::<Vec<_>>())
        .await?;
    example.env("DATABASE_URL", url.as_str()).env("QUEUE", queue.name()).stdout(std::process::Stdio::null());
    let mut worker = example.kill_on_drop(true).spawn()?;
    let count = async |sql: &'static str| sqlx::query_scalar::<_, i64>(sql).fetch_one(&pool).await;
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'";
    eventually(async || Ok(count(waiting).await? > 0)).await?;
    interrupt()?;
    blocker.rollback().await?;
    reaches(deposits, async || Ok(count("SELECT count(DISTINCT amount) FROM deposits").await?)).await?;
    worker.kill().await?;
    assert_eq!(count("SELECT count(*) FROM deposits").await?, deposits);
    sqlx::raw_sql(AssertSqlSafe(format!(r#"DROP DATABASE "{name}" WITH (FORCE)"#))).execute(&server).await?;
    Ok(())
}

#[tokio::test]
async fn rabbitmq_survives_a_broker_crash() -> Result<()> {
    let (broker, url) = PrivateBroker::start("rabbitmq")?;
    let queue = RabbitQueue::create_at(&url, "quorum", &[]).await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_example-rabbitmq"));
    applies_each_deposit_once(example.env("RABBITMQ_URL", url), &queue, 5000, || broker.crash()).await
}

#[tokio::test]
async fn redis_survives_a_broker_crash() -> Result<()> {
    let (broker, url) = PrivateBroker::start("redis")?;
    let queue = RedisQueue::create_at(&url).await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_example-redis"));
    applies_each_deposit_once(example.env("REDIS_URL", url), &queue, 5000, || broker.crash()).await
}

#[tokio::test]
async fn share_groups_read_the_kafka_variables() -> Result<()> {
    let queue = ShareTopic::create(2, 5).await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_example-share-groups"));
    applies_each_deposit_once(&mut example, &queue, 200, || Ok(())).await?;
    queue.delete().await
}

#[tokio::test]
async fn nats_survives_a_broker_crash() -> Result<()> {
    let (broker, url) = PrivateBroker::start("nats")?;
    let queue = NatsQueue::create_at(&url, serde_json::json!({}), None).await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_example-nats"));
    applies_each_deposit_once(example.env("NATS_URL", url), &queue, 5000, || broker.crash()).await
}

#[tokio::test]
async fn pubsub_finds_the_emulator_in_the_environment() -> Result<()> {
    let queue = PubSubQueue::create().await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_example-pubsub"));
    applies_each_deposit_once(&mut example, &queue, 200, || Ok(())).await?;
    queue.delete().await
}

#[tokio::test]
async fn service_bus_needs_only_a_connection_string() -> Result<()> {
    let queue = ServiceBusQueue::with_sessions().await?;
    let mut example = Command::new(env!("CARGO_BIN_EXE_example-service-bus"));
    applies_each_deposit_once(&mut example, &queue, 200, || Ok(())).await?;
    queue.delete().await
}
