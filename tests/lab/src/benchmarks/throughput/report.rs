use std::fmt::{self, Display};

use serde_json::{Value, json};

use super::super::chart::{Chart, Group, Panel, median_of, number};
use super::super::output::Table;
use super::latency::Comparison;
use super::ratios::{Ratios, ratio};
use super::summary::Summary;
use super::variant::Kind;
use super::workloads::Workloads;

/// All results of a run.
pub struct Report {
    pub messages: u64,
    pub rounds: u64,
    pub summaries: Vec<Summary>,
    pub workloads: Workloads,
    pub latency: Comparison,
}

impl Report {
    pub fn json(&self) -> Value {
        json!({
            "experiment": "throughput",
            "messages": self.messages,
            "rounds": self.rounds,
            "variants": self.summaries.iter().map(Summary::json).collect::<Vec<_>>(),
            "workloads": self.workloads,
            "latency": self.latency,
            "ratios": self.ratios().json(),
        })
    }

    fn ratios(&self) -> Ratios {
        Ratios::of(&self.summaries).with(self.workloads.ratios()).with_limits(self.latency.ratios())
    }

    fn variants(&self) -> Table {
        let mut table = Table::with_head([
            "variant",
            "messages",
            "messages/s",
            "vs seed_loop",
            "batch size",
            "CPU µs/message",
            "PostgreSQL CPU",
            "peak MB",
            "each round",
        ]);
        let figure = |figure: Option<f64>, digits| {
            figure.map_or_else(|| "-".to_owned(), |figure| format!("{figure:.digits$}"))
        };
        for summary in &self.summaries {
            let variant = summary.variant;
            let rounds = summary.trials.iter().map(|trial| format!("{:.0}", trial.messages_per_second()));
            table.add([
                format!("{:<18}  {}", variant.name, variant.what),
                summary.messages().to_string(),
                figure(Some(summary.messages_per_second()), 0),
                figure(ratio(&self.summaries, variant.name, "seed_loop"), 2),
                figure(Some(summary.messages_per_transaction()), 1),
                figure(Some(summary.consumer_cpu_ms()), 1),
                figure(summary.database_cpu_ms(), 1),
                figure(Some(summary.peak_mb()), 0),
                rounds.collect::<Vec<_>>().join(" "),
            ]);
        }
        table
    }

    /// Returns each chart with its file name.
    pub fn charts(&self) -> [(&'static str, Chart); 2] {
        let each = [("messages per second, one transaction per message", Kind::Each)];
        let many = [
            ("messages per second, batched", Kind::Batch),
            ("messages per second, set-based SQL", Kind::Bulk),
        ];
        [("throughput", self.chart(&each)), ("throughput-batches", self.chart(&many))]
    }

    fn chart(&self, panels: &[(&str, Kind)]) -> Chart {
        #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
        let messages = self.messages as f64;
        let rounds = self.summaries.iter().map(|summary| summary.trials.len()).max().unwrap_or(0);
        let panel = |(title, kind): &(&str, Kind)| Panel {
            title: (*title).to_owned(),
            groups: self
                .summaries
                .iter()
                .filter(|summary| summary.variant.kind == *kind)
                .map(group)
                .collect(),
        };
        Chart {
            title: format!("One consumer reads up to {} deposits into PostgreSQL", number(messages)),
            subtitle: "absolute rates depend on the machine; compare the ratios".to_owned(),
            legend: median_of(rounds),
            panels: panels.iter().map(panel).collect(),
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}\n{}\n{}\n{}",
            self.variants(),
            self.workloads.table(),
            self.latency.table(),
            self.ratios().table()
        )
    }
}

fn group(summary: &Summary) -> Group {
    let label = summary.variant.name.split('_').map(str::to_owned);
    Group {
        label: label.collect(),
        runs: summary.trials.iter().map(|trial| trial.messages_per_second().round()).collect(),
    }
}
