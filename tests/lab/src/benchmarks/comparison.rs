//! Rates that were measured in interleaved rounds, and their ratios.

use std::fmt::{self, Display};

use serde::Serialize;
use serde_json::{Value, json};

use super::output::Table;
use super::statistics::median;

/// One round of one variant.
#[derive(Serialize)]
pub struct Sample {
    pub variant: &'static str,
    /// The number of messages that were waiting when the consumer started.
    pub backlog: u64,
    pub seconds: f64,
    pub messages_per_second: f64,
    /// The rate at which a stored handler's messages moved from the broker to the database.
    pub ingested_per_second: Option<f64>,
    pub peak_mb: f64,
}

/// A variant, its baseline, and the target for the ratio of their rates.
pub type Target = (&'static str, &'static str, f64);

pub struct Comparison<'a> {
    pub experiment: &'static str,
    pub source: &'a str,
    pub variants: &'a [&'static str],
    pub targets: &'a [Target],
    pub samples: Vec<Sample>,
}

impl Comparison<'_> {
    pub fn json(&self) -> Value {
        let variants = self.variants.iter().map(|variant| {
            json!({
                "variant": variant,
                "messages_per_second": median(self.rates(variant)).round(),
                "peak_mb": self.peak_mb(variant),
                "trials": self.rounds(variant).collect::<Vec<_>>(),
            })
        });
        json!({
            "experiment": self.experiment,
            "source": self.source,
            "variants": variants.collect::<Value>(),
            "ratios": self.targets.iter().map(|target| self.ratio(target)).collect::<Value>(),
        })
    }

    fn rounds(&self, variant: &str) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |sample| sample.variant == variant)
    }

    fn rates(&self, variant: &str) -> impl Iterator<Item = f64> {
        self.rounds(variant).map(|sample| sample.messages_per_second)
    }

    fn peak_mb(&self, variant: &str) -> f64 {
        self.rounds(variant).map(|sample| sample.peak_mb).fold(0.0, f64::max)
    }

    /// Returns the ratio's name and the quotient of the median rates.
    fn ratio(&self, (variant, baseline, _): &Target) -> (String, f64) {
        (format!("{variant}_vs_{baseline}"), median(self.rates(variant)) / median(self.rates(baseline)))
    }
}

impl Display for Comparison<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut variants =
            Table::with_head([self.source, "messages/s", "ingested/s", "peak MB", "each round"]);
        for &variant in self.variants {
            let ingested = median(self.rounds(variant).map(|sample| sample.ingested_per_second));
            variants.add([
                variant.to_owned(),
                format!("{:.0}", median(self.rates(variant))),
                ingested.map_or_else(|| "-".to_owned(), |rate| format!("{rate:.0}")),
                format!("{:.0}", self.peak_mb(variant)),
                self.rates(variant).map(|rate| format!("{rate:.0}")).collect::<Vec<_>>().join(" "),
            ]);
        }
        let mut ratios = Table::with_head(["ratio", "measured", "target", "met"]);
        for target @ (.., minimum) in self.targets {
            let (name, ratio) = self.ratio(target);
            let met = if ratio >= *minimum { "yes" } else { "no" };
            ratios.add([name, format!("{ratio:.2}"), format!("at least {minimum}"), met.to_owned()]);
        }
        writeln!(f, "{variants}\n{ratios}")
    }
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
pub fn per_second(count: u64, seconds: f64) -> f64 {
    count as f64 / seconds
}
