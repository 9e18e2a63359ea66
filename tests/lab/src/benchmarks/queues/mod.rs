//! Throughput and memory on queues, against hand-written loops.

pub mod fixture;
pub mod program;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use handstamp_tests::ChildProcess;
use tokio::time::{Instant, sleep};

use self::fixture::QueueFixture;
use super::comparison::{Comparison, Sample, Target, per_second};
use super::database::BenchDatabase;
use super::launch::warm_up;
use super::output::{Output, Progress};
use crate::services;

/// Adds `order = key`, which a worker refuses on a source without order.
const BY_KEY: &str = "batched_by_key";
const VARIANTS: [&str; 4] = ["batched", "handwritten", BY_KEY, "handwritten_concurrent"];
/// `batched` and `handwritten` keep the queue's order, and so run one transaction at a time. The others run six.
/// A share group keeps no order, so `batched` runs six there too.
const TARGETS: [Target; 3] = [
    ("batched", "handwritten", 3.0),
    (BY_KEY, "handwritten_concurrent", 3.0),
    ("batched", "handwritten_concurrent", 3.0),
];
const PUBLISH_CHUNK: u64 = 20_000;
const LARGE_MESSAGES: u64 = 600;
const LARGE_BYTES: usize = 500_000;
/// Fits the Standard tier, which the fake imitates.
const LARGE_SERVICE_BUS_BYTES: usize = 240_000;

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The brokers to measure. On Service Bus, only memory is measured.
    #[arg(long, value_delimiter = ',', default_value = "rabbitmq,redis", value_parser = ["rabbitmq", "redis", "nats", "share-groups", "service-bus"])]
    source: Vec<String>,
    /// The backlog, which is published once per broker.
    #[arg(long, default_value_t = 1_000_000)]
    messages: u64,
    /// How long to measure each variant in each round.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require_for(&arguments.source)?;
    let program = program::for_benchmarks()?;
    for source in &arguments.source {
        // The fake's throughput says nothing about Azure's.
        if source != "service-bus" {
            compare(arguments, &program, source).await?;
        }
        let bytes = if source == "service-bus" { LARGE_SERVICE_BUS_BYTES } else { LARGE_BYTES };
        let peak_mb = measure_large(QueueFixture::create(&program, source, 1).await?, bytes).await?;
        let json = serde_json::json!({ "experiment": "queues_large_messages", "source": source, "peak_mb": peak_mb });
        arguments
            .output
            .print(&[json], &format!("{source}: {peak_mb:.0} MB at most with messages of {bytes} bytes\n"))?;
    }
    Ok(Vec::new())
}

async fn compare(arguments: &Arguments, program: &Path, source: &str) -> Result<()> {
    let Arguments { messages, seconds, rounds, .. } = *arguments;
    let is_supported = |variant: &str| variant != BY_KEY || source != "share-groups";
    let variants: Vec<_> = VARIANTS.into_iter().filter(|variant| is_supported(variant)).collect();
    let targets: Vec<_> = TARGETS.into_iter().filter(|target| is_supported(target.0)).collect();
    let mut queue = QueueFixture::create(program, source, rounds * variants.len() as u64).await?;
    let line = Progress::default().line(source, messages);
    for chunk in 0..messages.div_ceil(PUBLISH_CHUNK) {
        line.inc(queue.publish(PUBLISH_CHUNK.min(messages - chunk * PUBLISH_CHUNK)).await?.len() as u64);
    }
    let mut samples = Vec::new();
    for round in 1..=rounds {
        for &variant in &variants {
            let title = format!("{source}, {variant}, round {round}");
            line.set_message(title.clone());
            samples.push(measure(&mut queue, variant, Duration::from_secs(seconds)).await.context(title)?);
        }
    }
    line.finish_and_clear();
    let report = Comparison { experiment: "queues", source, variants: &variants, targets: &targets, samples };
    arguments.output.print(&[report.json()], &report)?;
    queue.delete().await
}

/// Returns the peak memory on large messages. Small ones come first, so that the prefetch has grown when they arrive.
async fn measure_large(mut queue: QueueFixture, bytes: usize) -> Result<f64> {
    queue.publish(PUBLISH_CHUNK).await?;
    for _ in 0..LARGE_MESSAGES / 20 {
        queue.publish_padded(20, bytes).await?;
    }
    let (mut bench_db, started) = (BenchDatabase::open().await?, Instant::now());
    let member = ChildProcess::spawn(queue.consumer("batched", &bench_db.url()));
    while bench_db.credited().await? < PUBLISH_CHUNK + LARGE_MESSAGES {
        ensure!(started.elapsed() < Duration::from_mins(5), "the worker did not finish the large messages");
        sleep(Duration::from_millis(200)).await;
    }
    let peak_mb = member.peak_mb()?;
    member.stop().await;
    queue.delete().await.map(|()| peak_mb)
}

async fn measure(queue: &mut QueueFixture, variant: &'static str, duration: Duration) -> Result<Sample> {
    let mut bench_db = BenchDatabase::open().await?;
    bench_db.require_durability().await?;
    let backlog = queue.backlog().await?;
    ensure!(backlog > 0, "the backlog ran out; raise --messages");
    let member = ChildProcess::spawn(queue.consumer(variant, &bench_db.url()));
    warm_up(&member, &mut bench_db).await?;
    let (before, started) = (bench_db.credited().await?, Instant::now());
    sleep(duration).await;
    let (applied, seconds) = (bench_db.credited().await? - before, started.elapsed().as_secs_f64());
    let peak_mb = member.peak_mb()?;
    ensure!(queue.backlog().await? > 0, "the backlog ran out; raise --messages");
    member.stop().await;
    bench_db.verify_applied_once().await?;
    ensure!(bench_db.dead_letters().await? == 0, "the worker parked messages");
    let messages_per_second = per_second(applied, seconds);
    Ok(Sample { variant, backlog, seconds, messages_per_second, ingested_per_second: None, peak_mb })
}
