//! The rate at which `mode = stored` applies messages while it ingests a backlog from Kafka.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use handstamp_tests::ChildProcess;
use sqlx::{Connection, PgConnection};
use tokio::time::{Instant, sleep};

use super::comparison::{Comparison, Sample, Target, per_second};
use super::consumers::{Consumer, SPARE_CONNECTIONS};
use super::database::BenchDatabase;
use super::feed::Feed;
use super::launch::{Launch, warm_up};
use super::output::{Output, Progress};
use crate::services;

const VARIANTS: [&str; 4] = ["default", "stored", "large_topic", "large_table"];
const TARGETS: [Target; 3] =
    [("stored", "default", 0.5), ("large_topic", "stored", 0.8), ("large_table", "stored", 0.8)];
const PRODUCE_CHUNK: u64 = 50_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds at least `$1` rows by copying one stored message per key, with new event ids and unused offsets. The event id
/// ends both `headers` and `event_key`.
const FILL: &str = r#"
    WITH template AS (SELECT DISTINCT ON (message_key) * FROM handstamp.dead_letters),
    copies AS (
        SELECT *, gen_random_uuid() AS event, row_number() OVER (ORDER BY lap) AS number
        FROM generate_series(0, ($1 - 1) / (SELECT count(*) FROM template)) AS lap, template
    )
    INSERT INTO handstamp.dead_letters (consumer, reason, error, attempts, cluster, topic, topic_id, partition, "offset",
        event_key, message_key, payload, headers, timestamp_ms, order_key, replay_at)
    SELECT consumer, reason, error, attempts, cluster, topic, topic_id, partition, $1 + number,
        overlay(event_key PLACING uuid_send(event) FROM length(event_key) - 15), message_key, payload,
        overlay(headers PLACING convert_to(event::text, 'UTF8') FROM length(headers) - 35), timestamp_ms, order_key, now()
    FROM copies"#;

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The backlog.
    #[arg(long, default_value_t = 300_000, value_parser = value_parser!(u64).range(1..))]
    messages: u64,
    /// The size of the large topic and the large table, as a multiple of the backlog.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    factor: u64,
    /// The size of each worker's connection pool.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(7..))]
    connections: u32,
    /// How long to measure each variant in each round, unless it reaches the end of the topic sooner. A short round
    /// measures only the worker's first scan of the large table.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let small = produce(arguments.messages).await?;
    let large = produce(arguments.messages * arguments.factor).await?;
    let samples = run_rounds(arguments, &small, &large).await;
    small.close().await;
    large.close().await;
    let report = Comparison {
        experiment: "stored",
        source: "kafka",
        variants: &VARIANTS,
        targets: &TARGETS,
        samples: samples?,
    };
    arguments.output.print(&[report.json()], &report)?;
    Ok(Vec::new())
}

async fn produce(messages: u64) -> Result<Feed> {
    let mut feed = Feed::open().await;
    while feed.produced() < messages {
        feed.produce(PRODUCE_CHUNK.min(messages - feed.produced())).await?;
        feed.forget_ledger();
    }
    Ok(feed)
}

async fn run_rounds(arguments: &Arguments, small: &Feed, large: &Feed) -> Result<Vec<Sample>> {
    let [default, stored, large_topic, large_table] = VARIANTS;
    let line = Progress::default().line("stored", arguments.rounds);
    let mut filled = Case::new(arguments, Consumer::Stored, large).await?;
    filled.fill().await.context("failed to fill the large table")?;
    let mut samples = Vec::new();
    for _ in 0..arguments.rounds {
        for (variant, consumer, feed) in [
            (default, Consumer::C, small),
            (stored, Consumer::Stored, small),
            (large_topic, Consumer::Stored, large),
        ] {
            samples
                .push(Case::new(arguments, consumer, feed).await?.measure(variant).await.context(variant)?);
        }
        samples.push(filled.measure(large_table).await.context(large_table)?);
        line.inc(1);
    }
    line.finish_and_clear();
    Ok(samples)
}

/// A worker's topic and database.
struct Case {
    bench_db: BenchDatabase,
    launch: Launch,
    duration: Duration,
    records: u64,
    /// The number of rows that did not come from the topic.
    copies: u64,
}

impl Case {
    async fn new(arguments: &Arguments, consumer: Consumer, feed: &Feed) -> Result<Self> {
        let mut bench_db = BenchDatabase::open().await?;
        bench_db.require_durability().await?;
        let launch = Launch {
            consumer,
            topic: feed.topic().to_owned(),
            group: handstamp_tests::unique("group"),
            database: bench_db.url(),
            options: vec![format!("--lanes={}", arguments.connections - SPARE_CONNECTIONS)],
        };
        Ok(Self {
            bench_db,
            launch,
            duration: Duration::from_secs(arguments.seconds),
            records: feed.produced(),
            copies: 0,
        })
    }

    async fn start(&mut self) -> Result<ChildProcess> {
        self.bench_db.checkpoint().await?;
        let member = self.launch.start()?;
        warm_up(&member, &mut self.bench_db).await?;
        Ok(member)
    }

    /// Stores as many messages as the topic has, much faster than a worker would.
    async fn fill(&mut self) -> Result<()> {
        let mut connection = PgConnection::connect_with(&self.bench_db.options()).await?;
        // The table stays without statistics, and no vacuum of it disturbs the other variants.
        let settings = "ALTER TABLE handstamp.dead_letters SET (autovacuum_enabled = false)";
        sqlx::query(settings).execute(&mut connection).await?;
        self.start().await?.stop().await;
        ensure!(
            self.bench_db.dead_letters().await? > 0,
            "the worker left no stored message to copy; raise --messages"
        );
        self.copies = sqlx::query(FILL)
            .bind(i64::try_from(self.records)?)
            .execute(&mut connection)
            .await?
            .rows_affected();
        Ok(())
    }

    async fn measure(&mut self, variant: &'static str) -> Result<Sample> {
        let backlog = self.records + self.copies - self.bench_db.credited().await?;
        let member = self.start().await?;
        let bench_db = &mut self.bench_db;
        let (read, applied, started) =
            (bench_db.progress().await?, bench_db.credited().await?, Instant::now());
        ensure!(read < self.records, "the worker read the whole topic while warming up; raise --messages");
        while started.elapsed() < self.duration && bench_db.progress().await? < self.records {
            sleep(POLL_INTERVAL).await;
        }
        let (read, applied) = (bench_db.progress().await? - read, bench_db.credited().await? - applied);
        let (seconds, peak_mb) = (started.elapsed().as_secs_f64(), member.peak_mb()?);
        member.stop().await;
        bench_db.verify_applied_once().await?;
        let (found, expected) =
            (bench_db.effects().await? + bench_db.stored().await?, bench_db.progress().await? + self.copies);
        ensure!(found == expected, "{found} messages are applied or stored, expected {expected}");
        let ingested_per_second =
            (self.launch.consumer == Consumer::Stored).then(|| per_second(read, seconds));
        Ok(Sample {
            variant,
            backlog,
            seconds,
            messages_per_second: per_second(applied, seconds),
            ingested_per_second,
            peak_mb,
        })
    }
}
