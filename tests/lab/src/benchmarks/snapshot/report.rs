//! The costs in each window, and the last window's ratios.

use std::collections::BTreeMap;

use anyhow::Result;
use serde::Serialize;
use serde_json::json;

use super::Arguments;
use super::probe::Sample;
use super::variant::Variant;
use crate::benchmarks::output::Table;

/// The maximum CPU time per message in the last window, relative to a baseline.
const MAX_TARGET: f64 = 2.0;

/// A variant's results.
#[derive(Serialize)]
pub struct Series {
    #[serde(skip)]
    variant: Variant,
    messages: u64,
    windows: Vec<Window>,
}

/// A window without messages has no costs per message.
#[derive(Serialize)]
struct Window {
    messages_per_second: f64,
    cpu_us_per_message: Option<f64>,
    pages_per_message: Option<f64>,
}

impl Series {
    pub fn new(variant: Variant, messages: u64, samples: &[Sample]) -> Self {
        let pairs = samples.iter().zip(samples.iter().skip(1));
        Self { variant, messages, windows: pairs.map(|(start, end)| Window::between(start, end)).collect() }
    }

    fn ratio_to(&self, baseline: &Self) -> Option<f64> {
        divide(self.windows.last()?.cpu_us_per_message?, baseline.windows.last()?.cpu_us_per_message?)
    }
}

impl Window {
    fn between(start: &Sample, end: &Sample) -> Self {
        let messages = increase(start.messages, end.messages);
        let cpu_ms = start.cpu_ms.zip(end.cpu_ms).map(|(before, after)| increase(before, after));
        Self {
            messages_per_second: messages / end.at.duration_since(start.at).as_secs_f64(),
            cpu_us_per_message: cpu_ms.and_then(|used| divide(used * 1_000.0, messages)),
            pages_per_message: divide(increase(start.pages, end.pages), messages),
        }
    }
}

pub fn print(arguments: &Arguments, all: &[Series]) -> Result<()> {
    let mut costs = Table::with_head(["", "window", "messages/s", "CPU µs/message", "pages/message"]);
    let mut ratios = BTreeMap::new();
    for series in all {
        let name = series.variant.name();
        for (index, window) in series.windows.iter().enumerate() {
            costs.add([
                name.clone(),
                (index + 1).to_string(),
                format!("{:.0}", window.messages_per_second),
                cell(window.cpu_us_per_message, 0),
                cell(window.pages_per_message, 1),
            ]);
        }
        if !series.variant.is_handwritten {
            let baselines = [Variant { is_handwritten: true, ..series.variant }, Variant::REFERENCE];
            for other in all.iter().filter(|other| baselines.contains(&other.variant)) {
                ratios.insert(format!("{name}_vs_{}", other.variant.name()), series.ratio_to(other));
            }
        }
    }
    let mut summary = Table::with_head(["CPU per message, last window", "ratio", "at most"]);
    for (name, value) in &ratios {
        summary.add([name.clone(), cell(*value, 2), MAX_TARGET.to_string()]);
    }
    let variants: BTreeMap<_, _> = all.iter().map(|series| (series.variant.name(), series)).collect();
    let result = json!({
        "experiment": "snapshot",
        "minutes": arguments.minutes,
        "rate": arguments.rate,
        "variants": variants,
        "ratios": ratios,
        "at_most": MAX_TARGET,
    });
    arguments.output.print(&[result], &format!("{costs}\n{summary}"))
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
fn increase(before: u64, after: u64) -> f64 {
    after.saturating_sub(before) as f64
}

fn divide(amount: f64, by: f64) -> Option<f64> {
    (by > 0.0).then_some(amount / by)
}

fn cell(value: Option<f64>, decimals: usize) -> String {
    value.map_or_else(|| "-".to_owned(), |value| format!("{value:.decimals$}"))
}
