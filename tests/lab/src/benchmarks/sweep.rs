//! Measures the latency of messages at a steady rate while a large inbox is pruned.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use clap::Args;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::retention::{Pass, Step, SweepLease, SweepThrottle, Window, declare};
use indicatif::ProgressBar;
use serde_json::json;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres};
use tokio::sync::watch;
use tokio::time::sleep;

use super::consumers::Consumer;
use super::database::BenchDatabase;
use super::output::{Output, Progress, Table};
use super::statistics::median;
use super::throughput::{Latency, Load, measure};
use crate::services;

#[derive(Debug, Args)]
pub struct Arguments {
    /// The number of expired keys.
    #[arg(long, default_value_t = 10_000_000)]
    keys: u64,
    /// Messages per second.
    #[arg(long, default_value_t = 2_000)]
    rate: u64,
    /// The duration of each measurement.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// The number of rounds, each with and without a sweep.
    #[arg(long, default_value_t = 3)]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

/// The consumer whose keys are pruned. No worker runs it, so only the clock limits its cutoff.
const RETIRED: ConsumerId = ConsumerId(99);
const WINDOW: Duration = Duration::from_hours(7 * 24);
const MAX_RATIO: f64 = 1.5;
/// Keys per statement when filling the table.
const BATCH: u64 = 100_000;

/// The work that a sweep did during a measurement.
#[derive(Default)]
struct Pruned {
    keys: u64,
    batches: u64,
    over: bool,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let Arguments { keys, rate, seconds, rounds, .. } = *arguments;
    let mut bench_db = BenchDatabase::open().await?;
    bench_db.require_durability().await?;
    let pool = PgPoolOptions::new().max_connections(2).connect(&bench_db.url()).await?;
    let line = Progress::default().line("sweep", keys);
    fill(&pool, keys, &line).await?;
    line.finish_and_clear();
    let (mut alone, mut beside, mut swept) = (Vec::new(), Vec::new(), Vec::new());
    let (mut pass, mut known) = (begin(&pool).await?, keys);
    for _ in 0..rounds {
        alone.push(measure(&mut bench_db, Consumer::C, Load::steady("sweep", rate), seconds).await?);
        let (stop, stopped) = watch::channel(false);
        let sweep = tokio::spawn(forget(pass, stopped));
        beside.push(measure(&mut bench_db, Consumer::C, Load::steady("sweep", rate), seconds).await?);
        stop.send_replace(true);
        let mut forgotten;
        (pass, forgotten) = sweep.await??;
        let left = retained(&pool).await?;
        forgotten.keys = known - left;
        known = left;
        swept.push(forgotten);
    }
    report(arguments, &alone, &beside, &swept)?;
    let failures = swept.iter().filter(|swept| swept.keys == 0).map(|_| "a sweep pruned no keys".to_owned());
    let failures = failures.chain(swept.iter().any(|swept| swept.over).then(|| {
        format!("the sweep finished early: {keys} keys are too few for {rounds} rounds of {seconds} s")
    }));
    Ok(failures.collect())
}

/// Inserts keys in creation order, as consumers claim them.
async fn fill(pool: &PgPool, keys: u64, line: &ProgressBar) -> Result<()> {
    sqlx::query(
        "INSERT INTO handstamp.consumers (id, name, key_definition, handler) VALUES ($1, 'retired', '', '')",
    )
    .bind(RETIRED.0)
    .execute(pool)
    .await?;
    for from in (0..keys).step_by(usize::try_from(BATCH)?) {
        let to = (from + BATCH).min(keys);
        sqlx::query(
            r"INSERT INTO handstamp.inbox (at, consumer, key)
              SELECT extract(epoch FROM now() - '2020-01-01 00:00+00')::int4 - 30 * 86400, $1,
                     '\x01'::bytea || decode(lpad(to_hex(n), 32, '0'), 'hex')
              FROM generate_series($2, $3 - 1) AS n",
        )
        .bind(RETIRED.0)
        .bind(i64::try_from(from)?)
        .bind(i64::try_from(to)?)
        .execute(pool)
        .await?;
        line.inc(to - from);
    }
    // Keep the fill's hint bits and dirty pages out of the measurement.
    for statement in ["VACUUM (ANALYZE) handstamp.inbox", "CHECKPOINT"] {
        sqlx::query(statement).execute(pool).await?;
    }
    Ok(())
}

async fn begin(pool: &PgPool) -> Result<Pass<Postgres>> {
    let window = Window::new(WINDOW).map_err(|error| anyhow!("{error}"))?;
    declare(pool, RETIRED, Some(window)).await.map_err(|error| anyhow!("{error}"))?;
    let turn = SweepLease::take(pool, RETIRED, &Arc::from("laboratory"), false)
        .await
        .map_err(|error| anyhow!("{error}"))?;
    let turn = turn.map_err(|refusal| anyhow!("{refusal:?}"))?;
    let pass = turn.begin(Some(window), None).await.map_err(|error| anyhow!("{error}"))?;
    pass.context("there is a window")
}

/// Prunes as a worker does, in batches with pauses, until it is stopped.
async fn forget(
    mut pass: Pass<Postgres>,
    stopped: watch::Receiver<bool>,
) -> Result<(Pass<Postgres>, Pruned)> {
    let (mut pace, mut forgotten) = (SweepThrottle::default(), Pruned::default());
    while !*stopped.borrow() && !forgotten.over {
        let began = Instant::now();
        match pass.next_batch(pace).await.map_err(|error| anyhow!("{error}"))? {
            Step::Committed => {
                forgotten.batches += 1;
                sleep(pace.done(began.elapsed())).await;
            }
            Step::Finished(_) => forgotten.over = true,
            step => anyhow::bail!("the sweep was stopped: {step:?}"),
        }
    }
    Ok((pass, forgotten))
}

async fn retained(pool: &PgPool) -> Result<u64> {
    let keys: i64 = sqlx::query_scalar("SELECT count(*) FROM handstamp.inbox WHERE consumer = $1")
        .bind(RETIRED.0)
        .fetch_one(pool)
        .await?;
    Ok(u64::try_from(keys)?)
}

fn report(arguments: &Arguments, alone: &[Latency], beside: &[Latency], swept: &[Pruned]) -> Result<()> {
    let p99 = |rounds: &[Latency]| median(rounds.iter().map(|round| round.p99_ms));
    let ratio = p99(beside) / p99(alone);
    let forgotten: u64 = swept.iter().map(|swept| swept.keys).sum();
    let batches: u64 = swept.iter().map(|swept| swept.batches).sum();
    let mut table = Table::with_head(["", "p50 ms", "p99 ms", "p99.9 ms"]);
    for (what, rounds) in [("no sweep", alone), ("during a sweep", beside)] {
        let of = |figure: fn(&Latency) -> f64| format!("{:.1}", median(rounds.iter().map(figure)));
        table.add([what.to_owned(), of(|it| it.p50_ms), of(|it| it.p99_ms), of(|it| it.p999_ms)]);
    }
    let met = if ratio <= MAX_RATIO { "met" } else { "not met" };
    table.add([
        format!("ratio, at most {MAX_RATIO}: {met}"),
        String::new(),
        format!("{ratio:.2}"),
        String::new(),
    ]);
    table.add([
        format!("{forgotten} keys pruned in {batches} batches"),
        String::new(),
        String::new(),
        String::new(),
    ]);
    let result = json!({
        "experiment": "sweep",
        "keys": arguments.keys,
        "messages_per_second": arguments.rate,
        "seconds": arguments.seconds,
        "alone": alone,
        "beside_sweep": beside,
        "keys_forgotten": forgotten,
        "batches": batches,
        "p99_ratio": ratio,
        "at_most": MAX_RATIO,
    });
    arguments.output.print(&[result], &table)
}
