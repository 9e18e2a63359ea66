//! Default options and `batch = 500` against the hand-written consumer, under each load.

use anyhow::{Context, Result};
use serde::Serialize;

use super::{LOADS, Latency, Load, measure, quotient};
use crate::benchmarks::chart::latency::{self, Curve};
use crate::benchmarks::consumers::Consumer;
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::output::{Output, Table};
use crate::benchmarks::statistics::median;
use crate::benchmarks::throughput::Arguments;

type Measure = fn(&Latency) -> Option<f64>;

/// Each measure, and the most that it may be of the hand-written consumer's.
const TARGETS: [(&str, Measure, f64); 3] = [
    ("p50", |run| Some(run.p50_ms), 1.5),
    ("p99", |run| Some(run.p99_ms), 1.5),
    ("database_cpu", |run| run.database_cpu_us, 1.3),
];

/// One load's runs, by round.
#[derive(Debug, Serialize)]
struct Runs {
    name: &'static str,
    #[serde(skip)]
    load: Load,
    /// Empty unless the load is light.
    default: Vec<Latency>,
    batched: Vec<Latency>,
    handwritten: Vec<Latency>,
}

impl Runs {
    /// Returns the quotient of a side's median and the hand-written consumer's.
    fn ratio(&self, side: &[Latency], measure: Measure) -> Option<f64> {
        let middle = |rounds: &[Latency]| rounds.iter().map(measure).collect::<Option<Vec<_>>>().map(median);
        Some(middle(side)? / middle(&self.handwritten)?)
    }

    fn sides(&self) -> [(&'static str, &[Latency]); 3] {
        [
            ("default options", &self.default),
            ("batch = 500", &self.batched),
            ("hand-written", &self.handwritten),
        ]
    }
}

/// The runs of all selected loads.
#[derive(Debug, Default, Serialize)]
pub struct Comparison(Vec<Runs>);

impl Comparison {
    /// Runs interleaved rounds, in which the consumers take turns to go first.
    pub async fn run(arguments: &Arguments) -> Result<Self> {
        let seconds = arguments.latency_seconds;
        let loads = LOADS.into_iter().filter(|load| seconds > 0 && arguments.selects(load.name));
        let mut all: Vec<_> = loads
            .map(|load| Runs {
                name: load.name,
                load,
                default: Vec::new(),
                batched: Vec::new(),
                handwritten: Vec::new(),
            })
            .collect();
        for round in 0..arguments.rounds {
            for Runs { load, default, batched, handwritten, .. } in &mut all {
                let mut sides = [
                    (Consumer::C, default),
                    (Consumer::Batched, batched),
                    (Consumer::HandwrittenBatch, handwritten),
                ];
                sides.rotate_left(usize::try_from(round % 3)?);
                for (consumer, runs) in sides {
                    if consumer == Consumer::C && !load.is_light() {
                        continue;
                    }
                    let measured = measure(&mut BenchDatabase::open().await?, consumer, *load, seconds).await;
                    runs.push(measured.with_context(|| format!("{}, {}", load.name, consumer.name()))?);
                }
            }
        }
        Ok(Self(all))
    }

    /// Returns each ratio with its name and its upper limit.
    pub fn ratios(&self) -> impl Iterator<Item = (String, Option<f64>, f64)> {
        self.0.iter().flat_map(|runs| {
            let sides = [("default", &runs.default), ("batched", &runs.batched)];
            sides.into_iter().filter(|(_, side)| !side.is_empty()).flat_map(move |(variant, side)| {
                TARGETS.map(|(name, measure, at_most)| {
                    (format!("{}_{variant}_{name}", runs.name), runs.ratio(side, measure), at_most)
                })
            })
        })
    }

    pub fn table(&self) -> Table {
        let mut table = Table::with_head([
            "latency, send to commit",
            "p50 ms",
            "p99 ms",
            "CPU µs/message",
            "PostgreSQL CPU µs/message",
            "batch size",
            "p99 of each round",
        ]);
        for runs in &self.0 {
            for (side, rounds) in runs.sides().into_iter().filter(|(_, rounds)| !rounds.is_empty()) {
                let middle = |measure: Measure| {
                    let values: Option<Vec<_>> = rounds.iter().map(measure).collect();
                    values.map_or_else(|| "-".to_owned(), |values| format!("{:.1}", median(values)))
                };
                let [p50, p99, cpu] = TARGETS.map(|(_, measure, _)| middle(measure));
                let tails: Vec<_> = rounds.iter().map(|round| format!("{:.1}", round.p99_ms)).collect();
                let own = middle(|run| Some(run.consumer_cpu_us));
                let batch = middle(|run| Some(run.messages_per_transaction));
                table.add([format!("{}, {side}", runs.name), p50, p99, own, cpu, batch, tails.join(" ")]);
            }
        }
        table
    }

    /// Draws the steady loads, if any ran. Each point is the median of the rounds.
    pub fn draw(&self, output: &Output) -> Result<()> {
        let steady = || self.0.iter().filter(|runs| !runs.load.is_wide() && !runs.load.is_remote);
        let Some(first) = steady().next() else { return Ok(()) };
        let mut curves = first.sides().map(|(name, _)| Curve { name, points: Vec::new() });
        for runs in steady() {
            for (curve, (_, rounds)) in curves.iter_mut().zip(runs.sides()) {
                if rounds.is_empty() {
                    continue;
                }
                let p50 = median(rounds.iter().map(|round| round.p50_ms));
                let p99 = median(rounds.iter().map(|round| round.p99_ms));
                curve.points.push((quotient(runs.load.messages_per_second, 1), [p50, p99]));
            }
        }
        output.draw_with("latency", |path| latency::write(&curves, path))
    }
}
