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

    /// Returns the value of a gauge without labels.
    pub fn gauge(&self, name: &str) -> Option<f64> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
    }

    /// Sums the series that match `name` or `name{label="value"}`.
    pub fn sum(&self, selector: &str) -> u64 {
        let (name, label) = selector.trim_end_matches('}').split_once('{').unwrap_or((selector, ""));
        let series = self.0.lines().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
        let series = series.filter(|(labels, _)| labels.is_empty() || labels.starts_with('{'));
        let matching = series.filter(|(labels, _)| labels.contains(label));
        matching.map(|(_, value)| value.parse::<u64>().expect("a count")).sum()
    }
}
