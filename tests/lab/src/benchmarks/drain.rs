//! The rate at which a blocked message key's backlog drains from the database, against the same key's live rate.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use handstamp_tests::ChildProcess;
use sqlx::{Connection, PgConnection};
use tokio::time::{Instant, sleep};

use super::comparison::{Comparison, Sample, Target, per_second};
use super::consumers::Consumer;
use super::database::BenchDatabase;
use super::feed::Feed;
use super::launch::Launch;
use super::output::{Output, Progress};
use crate::services;

const VARIANTS: [&str; 4] = ["live", "drain", "waiting_live", "waiting_drain"];
const TARGETS: [Target; 2] = [("drain", "live", 0.7), ("waiting_drain", "waiting_live", 0.7)];
/// The clock starts after this many messages, which leaves out the startup and the wait for the scheduled retry.
const WARM_UP: u64 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
const BREAK: &str = "ALTER TABLE effects ADD CONSTRAINT broken CHECK (false)";
const REPAIR: &str = "ALTER TABLE effects DROP CONSTRAINT broken";

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The key's backlog. The waiting handler gets a tenth.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(2_000..))]
    messages: u64,
    /// How long the waiting handler sleeps in each call.
    #[arg(long, default_value_t = 3)]
    pause_ms: u64,
    /// How long to measure each variant in each round, unless it finishes the backlog sooner.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

/// One variant's input.
struct Case<'a> {
    variant: &'static str,
    feed: &'a Feed,
    pause_ms: u64,
    is_blocked: bool,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let (mut large, mut small) = (Feed::with_partitions(1, 1).await, Feed::with_partitions(1, 1).await);
    large.produce(arguments.messages).await?;
    small.produce(arguments.messages / 10).await?;
    let samples = run_rounds(arguments, &large, &small).await;
    large.close().await;
    small.close().await;
    let report = Comparison {
        experiment: "drain",
        source: "kafka",
        variants: &VARIANTS,
        targets: &TARGETS,
        samples: samples?,
    };
    arguments.output.print(&[report.json()], &report)?;
    Ok(Vec::new())
}

async fn run_rounds(arguments: &Arguments, large: &Feed, small: &Feed) -> Result<Vec<Sample>> {
    let line = Progress::default().line("drain", arguments.rounds);
    let mut samples = Vec::new();
    for _ in 0..arguments.rounds {
        for ((drain, live, _), (feed, pause_ms)) in
            TARGETS.into_iter().zip([(large, 0), (small, arguments.pause_ms)])
        {
            for (variant, is_blocked) in [(live, false), (drain, true)] {
                let case = Case { variant, feed, pause_ms, is_blocked };
                samples.push(case.measure(Duration::from_secs(arguments.seconds)).await.context(variant)?);
            }
        }
        line.inc(1);
    }
    line.finish_and_clear();
    Ok(samples)
}

impl Case<'_> {
    /// Measures from one commit to another, so that a partly processed batch does not distort the rate.
    async fn measure(&self, duration: Duration) -> Result<Sample> {
        let (mut bench_db, backlog) = (BenchDatabase::open().await?, self.feed.produced());
        bench_db.require_durability().await?;
        let worker = self.start(&mut bench_db).await?;
        let first = until_above(WARM_UP, &worker, async || bench_db.credited().await).await?;
        ensure!(first < backlog, "the worker finished while warming up; raise --messages");
        let (started, mut applied) = (Instant::now(), first);
        while applied < backlog && started.elapsed() < duration {
            applied = until_above(applied, &worker, async || bench_db.credited().await).await?;
        }
        let (seconds, peak_mb) = (started.elapsed().as_secs_f64(), worker.peak_mb()?);
        worker.stop().await;
        bench_db.verify_applied_once().await?;
        let messages_per_second = per_second(applied - first, seconds);
        Ok(Sample {
            variant: self.variant,
            backlog,
            seconds,
            messages_per_second,
            ingested_per_second: None,
            peak_mb,
        })
    }

    /// Starts a worker. For a blocked key, its first message fails until all the others are parked behind it.
    async fn start(&self, bench_db: &mut BenchDatabase) -> Result<ChildProcess> {
        let launch = Launch {
            consumer: Consumer::OrderKey,
            topic: self.feed.topic().to_owned(),
            group: handstamp_tests::unique("group"),
            database: bench_db.url(),
            options: vec!["--lanes=6".to_owned(), format!("--pause-ms={}", self.pause_ms)],
        };
        if !self.is_blocked {
            return launch.start();
        }
        let mut connection = PgConnection::connect_with(&bench_db.options()).await?;
        sqlx::query(BREAK).execute(&mut connection).await?;
        let worker = launch.start()?;
        until_above(self.feed.produced() - 1, &worker, async || bench_db.dead_letters().await)
            .await
            .context("the backlog was not parked")?;
        sqlx::query(REPAIR).execute(&mut connection).await?;
        Ok(worker)
    }
}

/// Polls a count of messages until it exceeds `floor`, and returns it.
async fn until_above(
    floor: u64,
    worker: &ChildProcess,
    mut read: impl AsyncFnMut() -> Result<u64>,
) -> Result<u64> {
    let started = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let count = read().await?;
        if count > floor {
            return Ok(count);
        }
        ensure!(
            started.elapsed() < WAIT_TIMEOUT,
            "only {count} messages after {WAIT_TIMEOUT:?}; {}",
            worker.describe_output()
        );
    }
}
