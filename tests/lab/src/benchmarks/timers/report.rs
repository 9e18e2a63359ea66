//! The results of both variants, and their ratios.

use anyhow::Result;
use serde::Serialize;
use serde_json::{Map, json};

use crate::benchmarks::output::{Output, Table};
use crate::benchmarks::statistics::median;

/// One variant's results. A list has one value per round.
#[derive(Default, Serialize)]
pub struct TimerResults {
    pub waiting: u32,
    /// Empty if PostgreSQL runs on another machine or in a container.
    pub idle_cpu_ms_per_second: Vec<f64>,
    pub idle_pages_per_second: Vec<f64>,
    pub jobs_per_second: Vec<f64>,
    pub late_min_ms: f64,
    pub late_p50_ms: f64,
    pub late_max_ms: f64,
    pub backlog_fired_per_second: f64,
    pub backlog_handled_per_second: f64,
}

pub fn print(output: &Output, empty: &TimerResults, full: &TimerResults) -> Result<()> {
    let mut table = Table::with_head(["waiting timers", "0", &full.waiting.to_string(), "ratio"]);
    let mut ratios = Map::new();
    let cell = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.2}"));
    let middle = |rounds: &[f64]| median(rounds.iter().copied().map(Some));
    for (key, label, without, with) in [
        ("idle_cpu", "idle CPU ms/s", &empty.idle_cpu_ms_per_second, &full.idle_cpu_ms_per_second),
        ("idle_pages", "idle pages/s", &empty.idle_pages_per_second, &full.idle_pages_per_second),
        ("jobs", "jobs/s", &empty.jobs_per_second, &full.jobs_per_second),
    ] {
        let ratio = middle(with).zip(middle(without)).map(|(value, baseline)| value / baseline);
        ratios.insert(key.to_owned(), json!(ratio));
        table.add([label.to_owned(), cell(middle(without)), cell(middle(with)), cell(ratio)]);
    }
    for (label, without, with) in [
        ("late ms, min", empty.late_min_ms, full.late_min_ms),
        ("late ms, p50", empty.late_p50_ms, full.late_p50_ms),
        ("late ms, max", empty.late_max_ms, full.late_max_ms),
        ("backlog fired/s", empty.backlog_fired_per_second, full.backlog_fired_per_second),
        ("backlog handled/s", empty.backlog_handled_per_second, full.backlog_handled_per_second),
    ] {
        table.add([label.to_owned(), format!("{without:.0}"), format!("{with:.0}"), cell(None)]);
    }
    output.print(&[json!({ "experiment": "timers", "variants": [empty, full], "ratios": ratios })], &table)
}
