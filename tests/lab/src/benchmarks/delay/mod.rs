//! Sweeps the rate of ordinary traffic, and measures how long events and jobs wait.

mod events;
mod jobs;
mod load;

use std::time::Duration;

use anyhow::Result;
use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use self::load::{Load, Sample};
use super::consumers::Consumer;
use super::output::{Output, Table};
use crate::services;

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The messages per second. Jobs are compared with their delay at the first rate.
    #[arg(long, value_delimiter = ',', default_value = "5,20,50,100,300,1000", value_parser = value_parser!(u32).range(1..=10_000))]
    rates: Vec<u32>,
    /// How long each rate lasts.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..=600))]
    seconds: u32,
    /// Measure only these paths.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Path>,
    /// Delay each request to the database by 1 ms.
    #[arg(long)]
    remote: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
enum Path {
    /// A hand-written inbox and outbox.
    Handwritten,
    /// An `Inbox` handler with `batch = 500`, and the relay of its worker.
    Events,
    /// Jobs that the worker's process submits.
    Jobs,
}

/// One path at one rate.
#[derive(Clone, Copy, Serialize)]
struct Point {
    path: Path,
    rate: u32,
    p50_ms: f64,
    p90_ms: f64,
    /// PostgreSQL's CPU time per message, if it runs on this machine.
    database_us: Option<u64>,
}

impl Point {
    fn new(path: Path, rate: u32, Sample { mut delays, database_ms }: Sample) -> Self {
        delays.sort_unstable();
        let percentile = |rank: usize| delays[(delays.len() * rank).div_ceil(100) - 1];
        let [p50_ms, p90_ms] = [50, 90].map(percentile).map(|delay: Duration| delay.as_secs_f64() * 1_000.0);
        Self {
            path,
            rate,
            p50_ms,
            p90_ms,
            database_us: database_ms.map(|ms| ms * 1_000 / delays.len() as u64),
        }
    }

    fn baseline(self, points: &[Self]) -> Option<&Self> {
        points.iter().find(|other| match self.path {
            Path::Handwritten => false,
            Path::Events => other.path == Path::Handwritten && other.rate == self.rate,
            Path::Jobs => other.path == Path::Jobs,
        })
    }
}

pub async fn run(Arguments { rates, seconds, only, remote, output }: &Arguments) -> Result<Vec<String>> {
    services::require()?;
    let loads: Vec<_> = rates.iter().map(|rate| Load::new(*rate, *seconds)).collect();
    let mut points = Vec::new();
    for &path in Path::value_variants().iter().filter(|path| only.is_empty() || only.contains(path)) {
        let samples = match path {
            Path::Handwritten => Box::pin(events::run(Consumer::HandwrittenBatch, *remote, &loads)).await?,
            Path::Events => Box::pin(events::run(Consumer::Batched, *remote, &loads)).await?,
            Path::Jobs => Box::pin(jobs::run(*remote, &loads)).await?,
        };
        points.extend(rates.iter().zip(samples).map(|(rate, sample)| Point::new(path, *rate, sample)));
    }
    output.print(&points, &table(&points)).map(|()| Vec::new())
}

fn table(points: &[Point]) -> Table {
    let mut table =
        Table::with_head(["path", "per second", "p50 ms", "ratio", "p90 ms", "ratio", "PostgreSQL µs"]);
    for point in points {
        let ratio = |of: fn(&Point) -> f64| {
            point
                .baseline(points)
                .map_or_else(String::new, |baseline| format!("{:.2}", of(point) / of(baseline)))
        };
        table.add([
            format!("{:?}", point.path).to_lowercase(),
            point.rate.to_string(),
            format!("{:.1}", point.p50_ms),
            ratio(|point| point.p50_ms),
            format!("{:.1}", point.p90_ms),
            ratio(|point| point.p90_ms),
            point.database_us.map_or_else(String::new, |micros| micros.to_string()),
        ]);
    }
    table
}
