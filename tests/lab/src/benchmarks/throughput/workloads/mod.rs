//! Compares `batch = 500`, its `order = key` variant and `Effects` with default options, on workloads that are not batching's best case.

mod trial;
mod workload;

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use self::trial::Backlog;
pub use self::workload::WORKLOADS;
use super::Arguments;
use crate::benchmarks::consumers::Consumer;
use crate::benchmarks::output::{Progress, Table};
use crate::benchmarks::record::Record;
use crate::benchmarks::statistics::median;

/// The results of every workload that ran.
#[derive(Serialize)]
pub struct Workloads(Vec<WorkloadResult>);

#[derive(Serialize)]
struct WorkloadResult {
    name: &'static str,
    rounds: Vec<Rates>,
}

/// Messages per second in one round.
#[derive(Deserialize, Serialize)]
struct Rates {
    default: f64,
    batched: f64,
    batched_by_key: f64,
    /// `None` if the handler sleeps, which one that takes `Effects` cannot.
    effects: Option<f64>,
}

impl Workloads {
    pub async fn run(arguments: &Arguments) -> Result<Self> {
        let Arguments { messages, rounds, workload_seconds: seconds, .. } = *arguments;
        let (record, limit) = (Record::open(arguments.record.as_deref())?, Duration::from_secs(seconds));
        let mut results = Vec::new();
        for workload in WORKLOADS.into_iter().filter(|workload| arguments.selects(workload.name)) {
            let name = workload.name;
            let line = Progress::default().line(name, rounds);
            let backlog = Backlog::produce(workload, messages).await?;
            let mut result = WorkloadResult { name, rounds: Vec::new() };
            for round in 1..=rounds {
                let measure = async || {
                    Ok(Rates {
                        default: backlog.consume(Consumer::C, limit).await?,
                        batched: backlog.consume(Consumer::Batched, limit).await?,
                        batched_by_key: backlog.consume(Consumer::OrderKey, limit).await?,
                        effects: match workload.pause_ms {
                            0 => Some(backlog.consume(Consumer::WriteOnly, limit).await?),
                            _ => None,
                        },
                    })
                };
                let title = format!("workload {name}, round {round}, {messages} messages, {seconds} s");
                result.rounds.push(record.get_or_make(title.clone(), measure).await.context(title)?);
                line.inc(1);
            }
            line.finish_and_clear();
            backlog.delete().await;
            results.push(result);
        }
        Ok(Self(results))
    }

    /// Returns the name, value and target of each ratio.
    pub fn ratios(&self) -> [(&'static str, Option<f64>, f64); 5] {
        let find = |name| self.0.iter().find(|result| result.name == name);
        let rate = |name| find(name)?.median(|rates| Some(rates.batched));
        [
            (
                "worst_batched_vs_default",
                self.0.iter().filter_map(WorkloadResult::batched_ratio).reduce(f64::min),
                0.95,
            ),
            ("transfers_batched_vs_default", find("transfers").and_then(WorkloadResult::batched_ratio), 1.5),
            ("transfers_effects_vs_default", find("transfers").and_then(WorkloadResult::effects_ratio), 6.0),
            (
                "batched_by_key_vs_batched",
                find("spare_connections").and_then(WorkloadResult::by_key_ratio),
                0.85,
            ),
            (
                "rejects_vs_wallet",
                rate("rejects").zip(rate("wallet")).map(|(rejects, wallet)| rejects / wallet),
                0.7,
            ),
        ]
    }

    pub fn table(&self) -> Table {
        let mut table = Table::with_head([
            "workload",
            "default",
            "batched",
            "batched_by_key",
            "Effects",
            "batched / default",
            "batched_by_key / batched",
            "Effects / default",
        ]);
        let cell = |value: Option<f64>, digits| {
            value.map_or_else(|| "-".to_owned(), |value| format!("{value:.digits$}"))
        };
        for result in &self.0 {
            table.add([
                result.name.to_owned(),
                cell(result.median(|rates| Some(rates.default)), 0),
                cell(result.median(|rates| Some(rates.batched)), 0),
                cell(result.median(|rates| Some(rates.batched_by_key)), 0),
                cell(result.median(|rates| rates.effects), 0),
                cell(result.batched_ratio(), 2),
                cell(result.by_key_ratio(), 2),
                cell(result.effects_ratio(), 2),
            ]);
        }
        table
    }
}

impl WorkloadResult {
    fn median(&self, value: impl Fn(&Rates) -> Option<f64>) -> Option<f64> {
        self.rounds.iter().map(value).collect::<Option<Vec<_>>>().map(median)
    }

    fn ratio(&self, rate: fn(&Rates) -> Option<f64>, baseline: fn(&Rates) -> f64) -> Option<f64> {
        Some(self.median(rate)? / median(self.rounds.iter().map(baseline)))
    }

    fn by_key_ratio(&self) -> Option<f64> {
        self.ratio(|rates| Some(rates.batched_by_key), |rates| rates.batched)
    }

    fn batched_ratio(&self) -> Option<f64> {
        self.ratio(|rates| Some(rates.batched), |rates| rates.default)
    }

    fn effects_ratio(&self) -> Option<f64> {
        self.ratio(|rates| rates.effects, |rates| rates.default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_of_every_workload_has_every_ratio() {
        let rates = || Rates { default: 1.0, batched: 4.0, batched_by_key: 3.0, effects: Some(8.0) };
        let results = WORKLOADS.map(|workload| WorkloadResult { name: workload.name, rounds: vec![rates()] });
        let ratios = Workloads(results.into()).ratios().map(|(_, ratio, _)| ratio);
        assert_eq!(ratios, [4.0, 4.0, 8.0, 0.75, 1.0].map(Some));
    }
}
