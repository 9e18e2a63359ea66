//! The throughput of one outbox relay to Kafka.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use handstamp_tests::{TestTopic, kafka_brokers};
use rdkafka::ClientConfig;
use rdkafka::producer::{FutureProducer, FutureRecord};
use serde_json::json;
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::database::BenchDatabase;
use super::feed::PARTITIONS;
use super::output::{Output, Progress, Table};
use super::statistics::median;
use crate::services;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Events per round.
    #[arg(long, default_value_t = 400_000)]
    events: i64,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    #[command(flatten)]
    output: Output,
}

/// The target for one relay, in events per second.
const MIN_TARGET: f64 = 20_000.0;
/// The batch size of the hand-written loop.
const BATCH: i64 = 5_000;
/// A typical invoice payload.
const PAYLOAD: &str = r#"{"order":123456,"customer":"customer-7","cents":1250,"currency":"EUR","lines":3}"#;

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let mut bench_db = BenchDatabase::open().await?;
    bench_db.require_durability().await?;
    let pool = PgPoolOptions::new().max_connections(6).connect(&bench_db.url()).await?;
    sqlx::raw_sql(
        "CREATE TABLE outbox_by_hand (id bigserial PRIMARY KEY, key text NOT NULL, payload text NOT NULL)",
    )
    .execute(&pool)
    .await?;
    let (idle, events) = (TestTopic::create(1).await, TestTopic::create(PARTITIONS).await);
    let line = Progress::default().line("relay", u64::from(arguments.rounds) * 2);
    let (mut relayed, mut handwritten_loop) = (Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        relayed.push(relay(&pool, &idle, &events, arguments.events).await?);
        line.inc(1);
        bench_db.checkpoint().await?;
        handwritten_loop.push(send_directly(&pool, &events, arguments.events).await?);
        line.inc(1);
        bench_db.checkpoint().await?;
    }
    line.finish_and_clear();
    let mut sent = 0;
    for partition in 0..PARTITIONS {
        sent += events.end_offset(partition).await;
    }
    let expected = arguments.events * i64::from(arguments.rounds) * 2;
    let (relayed, handwritten_loop) = (median(relayed), median(handwritten_loop));
    let mut table = Table::with_head(["", "events/s", "vs hand-written"]);
    table.add([
        "hand-written loop over a plain table".to_owned(),
        format!("{handwritten_loop:.0}"),
        "1.00".to_owned(),
    ]);
    table.add([
        "handstamp".to_owned(),
        format!("{relayed:.0}"),
        format!("{:.2}", relayed / handwritten_loop),
    ]);
    let result = json!({
        "experiment": "relay",
        "events_per_second": { "relay": relayed, "by_hand": handwritten_loop },
        "ratios": { "relay_vs_by_hand": relayed / handwritten_loop },
        "at_least": MIN_TARGET,
    });
    arguments.output.print(&[result], &table)?;
    let mut failures = Vec::new();
    if sent != expected {
        failures.push(format!("{sent} events are in Kafka instead of {expected}"));
    }
    if relayed < MIN_TARGET {
        failures.push(format!("one relay sends {relayed:.0} events per second, less than {MIN_TARGET}"));
    }
    Ok(failures)
}

/// Has a worker relay events that were committed together. Returns the events per second.
async fn relay(pool: &PgPool, idle: &TestTopic, events: &TestTopic, count: i64) -> Result<f64> {
    let (stop, stopped) = oneshot::channel::<()>();
    let (brokers, topic, connections) = (kafka_brokers(), idle.name().to_owned(), pool.clone());
    let worker = tokio::spawn(async move {
        let stopped = async {
            let _ = stopped.await;
        };
        shipped::relay(&brokers, &topic, connections, stopped).await
    });
    let registered = "SELECT count(*) FROM handstamp.consumers WHERE name = 'publishing'";
    while sqlx::query_scalar::<_, i64>(registered).fetch_one(pool).await? == 0 {
        ensure!(!worker.is_finished(), "the worker exited");
        sleep(Duration::from_millis(10)).await;
    }
    // Insert events for a thousand entities, each of which maps to one shard.
    sqlx::query(
        "INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
         SELECT n % 64, c.id, gen_random_uuid()::text, $1, convert_to('entity-' || n % 1024, 'UTF8'), convert_to($2, 'UTF8'), ''
         FROM handstamp.consumers c, generate_series(1, $3) AS n WHERE c.name = 'publishing'",
    )
    .bind(events.name())
    .bind(PAYLOAD)
    .bind(count)
    .execute(pool)
    .await?;
    let begun = Instant::now();
    while sqlx::query_scalar("SELECT EXISTS (SELECT FROM handstamp.outbox)").fetch_one(pool).await? {
        ensure!(!worker.is_finished(), "the worker exited");
        sleep(Duration::from_millis(20)).await;
    }
    let took = begun.elapsed();
    drop(stop);
    worker.await?.map_err(|error| anyhow!("{error}"))?;
    per_second(count, took)
}

/// A relay that is hand-written for speed: reads a table, produces, waits and deletes.
async fn send_directly(pool: &PgPool, events: &TestTopic, count: i64) -> Result<f64> {
    sqlx::query("INSERT INTO outbox_by_hand (key, payload) SELECT 'entity-' || n % 1024, $1 FROM generate_series(1, $2) AS n")
        .bind(PAYLOAD)
        .bind(count)
        .execute(pool)
        .await?;
    let producer: FutureProducer = ClientConfig::new()
        .set("bootstrap.servers", kafka_brokers())
        .set("enable.idempotence", "true")
        .set("acks", "all")
        .create()?;
    let begun = Instant::now();
    loop {
        let mut transaction = pool.begin().await?;
        let rows: Vec<(i64, String, String)> = sqlx::query_as(
            "SELECT id, key, payload FROM outbox_by_hand ORDER BY id LIMIT $1 FOR UPDATE SKIP LOCKED",
        )
        .bind(BATCH)
        .fetch_all(&mut *transaction)
        .await?;
        let Some((last, ..)) = rows.last() else { break };
        let sent: Vec<_> = rows
            .iter()
            .map(|(_, key, payload)| {
                let record = FutureRecord::to(events.name()).key(key).payload(payload);
                producer.send_result(record).map_err(|(error, _)| error)
            })
            .collect::<Result<_, _>>()?;
        for delivery in sent {
            delivery.await.context("the producer was dropped")?.map_err(|(error, _)| error)?;
        }
        sqlx::query("DELETE FROM outbox_by_hand WHERE id <= $1")
            .bind(last)
            .execute(&mut *transaction)
            .await?;
        transaction.commit().await?;
    }
    per_second(count, begun.elapsed())
}

fn per_second(count: i64, took: Duration) -> Result<f64> {
    Ok(f64::from(i32::try_from(count)?) / took.as_secs_f64())
}
