//! Measures the time from an application's commit to its handler's commit, on an idle worker in the same process.
//!
//! Usage: `idle_latency [SAMPLES]`. It uses only the API of release 66e19139, for `tests/lab/idle-latency`.

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use handstamp::{Json, Kafka, Outbox, Record, Worker, idempotent};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use sqlx::postgres::{PgConnectOptions, PgListener};
use sqlx::{AssertSqlSafe, PgConnection, PgPool};
use tokio::time::{sleep, timeout};

const PATHS: [&str; 2] = ["publish", "enqueue"];
/// The rounds that join the group and prepare statements.
const WARM_UP: usize = 2;
/// Spans the pollers' intervals, so that commits fall anywhere between two polls.
const MAX_GAP_MS: u64 = 500;
/// PostgreSQL delivers the notification when the handler's transaction commits.
const RECORD: &str = "WITH effect AS (INSERT INTO effects VALUES ($1)) SELECT pg_notify('applied', '')";
const IS_REGISTERED: &str = "SELECT EXISTS (SELECT FROM handstamp.consumers WHERE name = 'jobs')";

#[idempotent(consumer = "events", key = header("event_id"))]
async fn on_event(Json(number): Json<i64>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(RECORD).bind(number).execute(conn).await.map(drop)
}

#[idempotent(consumer = "jobs", key = header("event_id"))]
async fn on_job(Json(number): Json<i64>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query(RECORD).bind(number).execute(conn).await.map(drop)
}

#[tokio::main]
async fn main() -> Result<()> {
    let samples: usize = std::env::args().nth(1).map_or(Ok(20), |text| text.parse())?;
    ensure!(samples > 0, "SAMPLES must be at least 1");
    let brokers = std::env::var("KAFKA_BROKERS").context("set KAFKA_BROKERS")?;
    let options: PgConnectOptions = std::env::var("DATABASE_URL").context("set DATABASE_URL")?.parse()?;
    let name = format!("idle_latency_{}", random());

    let server = PgPool::connect_with(options.clone()).await?;
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", &brokers).create()?;
    let topics = [NewTopic::new(&name, 1, TopicReplication::Fixed(1))];
    let created = admin.create_topics(&topics, &AdminOptions::new()).await?;
    ensure!(created.iter().all(Result::is_ok), "failed to create the topic: {created:?}");
    sqlx::raw_sql(AssertSqlSafe(format!("CREATE DATABASE {name}"))).execute(&server).await?;

    let result = Box::pin(run(options.database(&name), &brokers, &name, samples)).await;
    sqlx::raw_sql(AssertSqlSafe(format!("DROP DATABASE {name} WITH (FORCE)"))).execute(&server).await?;
    admin.delete_topics(&[name.as_str()], &AdminOptions::new()).await?;
    result
}

async fn run(options: PgConnectOptions, brokers: &str, topic: &str, samples: usize) -> Result<()> {
    let pool = PgPool::connect_with(options).await?;
    handstamp::migrate(&pool).await?;
    sqlx::raw_sql("CREATE TABLE effects (number int8 NOT NULL)").execute(&pool).await?;
    let mut worker = Worker::builder(pool.clone())
        .kafka(Kafka::new(brokers))
        .group(topic)
        .consume::<on_event>(topic)
        .consume_enqueued::<on_job>();
    let outbox = worker.outbox();
    tokio::select! {
        ended = Box::pin(worker.run()) => {
            ended?;
            anyhow::bail!("the worker stopped early")
        }
        measured = Box::pin(measure(&pool, &outbox, topic, samples)) => measured,
    }
}

async fn measure(pool: &PgPool, outbox: &Outbox, topic: &str, samples: usize) -> Result<()> {
    let mut listener = PgListener::connect_with(pool).await?;
    listener.listen("applied").await?;
    while !sqlx::query_scalar::<_, bool>(IS_REGISTERED).fetch_one(pool).await? {
        sleep(Duration::from_millis(20)).await;
    }
    let (mut latencies, mut number) = (PATHS.map(|path| (path, Vec::new())), 0_i64);
    for round in 0..WARM_UP + samples {
        for (path, durations) in &mut latencies {
            sleep(Duration::from_millis(random() % MAX_GAP_MS)).await;
            let mut transaction = pool.begin().await?;
            if *path == "publish" {
                outbox.publish(&mut transaction, Record::to(topic).json(&number)?).await?;
            } else {
                outbox.enqueue(&mut transaction, "jobs", &number).await?;
            }
            transaction.commit().await?;
            let committed = Instant::now();
            timeout(Duration::from_secs(30), listener.recv()).await.context("no handler committed")??;
            if round >= WARM_UP {
                durations.push(committed.elapsed());
            }
            number += 1;
        }
    }
    let effects: Vec<i64> =
        sqlx::query_scalar("SELECT number FROM effects ORDER BY 1").fetch_all(pool).await?;
    ensure!(effects.iter().copied().eq(0..number), "{number} messages had the effects {effects:?}");
    for (path, mut durations) in latencies {
        durations.sort_unstable();
        let [p50, p90, max] = [50, 90, 100].map(|rank: usize| durations[(samples * rank).div_ceil(100) - 1]);
        println!("{path}: p50 {p50:.1?}, p90 {p90:.1?}, max {max:.1?} ({samples} samples)");
    }
    Ok(())
}

fn random() -> u64 {
    RandomState::new().hash_one(0_u8)
}
