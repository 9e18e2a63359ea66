//! The throughput of one outbox relay to Kafka.

use anyhow::{Context as _, Result, ensure};
use clap::{Args, value_parser};
use serde_json::json;

use super::consumers::{Consumer, table};
use super::database::BenchDatabase;
use super::launch::{Launch, until_relayed};
use super::output::{Output, Progress, Table};
use super::statistics::median;
use super::timestamps;
use crate::services;

#[derive(Debug, Args)]
pub struct Arguments {
    /// Events per round.
    #[arg(long, default_value_t = 400_000, value_parser = value_parser!(u32).range(10_000..))]
    events: u32,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    #[command(flatten)]
    output: Output,
}

/// The target for one relay, in events per second.
const MIN_TARGET: f64 = 20_000.0;
/// A typical invoice payload.
const PAYLOAD: &str = r#"{"order":123456,"customer":"customer-7","cents":1250,"currency":"EUR","lines":3}"#;
/// Inserts events for a thousand entities, each of which maps to one shard.
const FILL_OUTBOX: &str = "
    INSERT INTO handstamp.outbox (shard, consumer, event_id, topic, message_key, payload, headers)
    SELECT n % 64, 0, gen_random_uuid()::text, $3, convert_to('entity-' || n % 1024, 'UTF8'), convert_to($1, 'UTF8'), ''
    FROM generate_series(1, $2) AS n";
const FILL_PLAIN_TABLE: &str = "
    INSERT INTO pending (event, key, payload)
    SELECT gen_random_uuid()::text, 'entity-' || n % 1024, $1 FROM generate_series(1, $2) AS n";

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let line = Progress::default().line("relay", u64::from(arguments.rounds) * 2);
    let (mut relayed, mut handwritten_loop) = (Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        relayed.push(measure(Consumer::Relay, arguments.events).await?);
        line.inc(1);
        handwritten_loop.push(measure(Consumer::HandwrittenDrain, arguments.events).await?);
        line.inc(1);
    }
    line.finish_and_clear();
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
    if relayed < MIN_TARGET {
        failures.push(format!("one relay sends {relayed:.0} events per second, less than {MIN_TARGET}"));
    }
    Ok(failures)
}

/// Has a process relay events that were committed together. Returns the events per second.
async fn measure(consumer: Consumer, events: u32) -> Result<f64> {
    let (mut bench_db, topic) = (BenchDatabase::open().await?, timestamps::output_topic().await);
    bench_db.require_durability().await?;
    sqlx::raw_sql(table::CREATE).execute(bench_db.connection()).await?;
    let fill = if consumer == Consumer::Relay {
        sqlx::query(FILL_OUTBOX).bind(PAYLOAD).bind(i64::from(events)).bind(topic.name())
    } else {
        sqlx::query(FILL_PLAIN_TABLE).bind(PAYLOAD).bind(i64::from(events))
    };
    fill.execute(bench_db.connection()).await?;
    bench_db.checkpoint().await?;
    let launch = Launch {
        consumer,
        topic: topic.name().to_owned(),
        group: handstamp_tests::unique("group"),
        database: bench_db.url(),
        options: vec!["--lanes=4".to_owned()],
    };
    let process = launch.start()?;
    until_relayed(&process, &mut bench_db).await?;
    process.stop().await;
    let records = timestamps::read(topic.name())?;
    topic.delete().await;
    ensure!(records.len() == usize::try_from(events)?, "Kafka has {} of {events} events", records.len());
    let times = || records.iter().map(|record| record.at);
    let (first, last) = times().min().zip(times().max()).context("no events")?;
    Ok(f64::from(events) / last.saturating_sub(first).as_secs_f64())
}
