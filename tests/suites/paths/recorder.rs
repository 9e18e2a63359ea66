//! Reads the process's metrics.

use std::sync::LazyLock;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

static RECORDER: LazyLock<PrometheusHandle> =
    LazyLock::new(|| PrometheusBuilder::new().install_recorder().expect("the only recorder"));

pub fn install() {
    LazyLock::force(&RECORDER);
}

/// A scrape.
pub struct Metrics(String);

impl Metrics {
    pub fn now() -> Self {
        Self(RECORDER.render())
    }

    /// Sums the series that match `name` or `name{label="value"}`.
    pub fn sum(&self, selector: &str) -> u64 {
        let (name, label) = selector.trim_end_matches('}').split_once('{').unwrap_or((selector, ""));
        let series =
            self.0.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once(' '));
        let matching = series.filter(|(labels, _)| labels.contains(label));
        matching.map(|(_, value)| value.parse::<u64>().expect("a count")).sum()
    }
}
