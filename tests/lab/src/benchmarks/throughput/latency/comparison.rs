//! Default options against the hand-written consumer, under each load.

use anyhow::{Context, Result};
use serde::Serialize;

use super::{LOADS, Latency, Load, measure};
use crate::benchmarks::chart::{Chart, Group, Panel, median_of};
use crate::benchmarks::consumers::Consumer;
use crate::benchmarks::database::BenchDatabase;
use crate::benchmarks::output::Table;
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
    handstamp: Vec<Latency>,
    handwritten: Vec<Latency>,
}

impl Runs {
    /// Returns the median of the rounds' ratios.
    fn ratio(&self, measure: Measure) -> Option<f64> {
        let rounds = self.handstamp.iter().zip(&self.handwritten);
        let ratios = rounds.map(|(ours, theirs)| Some(measure(ours)? / measure(theirs)?));
        ratios.collect::<Option<Vec<_>>>().map(median)
    }

    fn sides(&self) -> [(&'static str, &[Latency]); 2] {
        [("handstamp", &self.handstamp), ("hand-written", &self.handwritten)]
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
            .map(|load| Runs { name: load.name, load, handstamp: Vec::new(), handwritten: Vec::new() })
            .collect();
        for round in 0..arguments.rounds {
            for Runs { load, handstamp, handwritten, .. } in &mut all {
                let mut sides = [(Consumer::C, handstamp), (Consumer::HandwrittenBatch, handwritten)];
                sides.rotate_left(usize::from(round % 2 == 1));
                for (consumer, runs) in sides {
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
            TARGETS.map(|(name, measure, at_most)| {
                (format!("{}_{name}", runs.name), runs.ratio(measure), at_most)
            })
        })
    }

    pub fn table(&self) -> Table {
        let mut table = Table::with_head([
            "latency, send to commit",
            "p50 ms",
            "p99 ms",
            "PostgreSQL CPU µs/message",
            "batch size",
            "p99 of each round",
        ]);
        for runs in &self.0 {
            for (side, rounds) in runs.sides() {
                let middle = |measure: Measure| {
                    let values: Option<Vec<_>> = rounds.iter().map(measure).collect();
                    values.map_or_else(|| "-".to_owned(), |values| format!("{:.1}", median(values)))
                };
                let [p50, p99, cpu] = TARGETS.map(|(_, measure, _)| middle(measure));
                let tails: Vec<_> = rounds.iter().map(|round| format!("{:.1}", round.p99_ms)).collect();
                let batch = middle(|run| Some(run.messages_per_transaction));
                table.add([format!("{}, {side}", runs.name), p50, p99, cpu, batch, tails.join(" ")]);
            }
        }
        table
    }

    /// Draws the median latency against the message rate.
    pub fn chart(&self) -> Chart {
        let comparable = self.0.iter().filter(|runs| !runs.load.is_wide() && !runs.load.is_remote);
        let groups = comparable.flat_map(|runs| {
            runs.sides().map(|(side, rounds)| Group {
                label: vec![format!("{}/s", runs.load.messages_per_second), side.to_owned()],
                runs: rounds.iter().map(|round| (round.p50_ms * 10.0).round() / 10.0).collect(),
            })
        });
        Chart {
            title: "Latency from send to commit, by load".to_owned(),
            subtitle: "6 partitions and 6 connections; lower is better".to_owned(),
            legend: median_of(self.0.first().map_or(0, |runs| runs.handstamp.len())),
            panels: vec![Panel { title: "p50, milliseconds".to_owned(), groups: groups.collect() }],
        }
    }
}
