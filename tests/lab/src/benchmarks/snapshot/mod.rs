//! PostgreSQL's cost per message at a steady rate, while a snapshot retains every dead row version.

mod feeder;
mod probe;
mod report;
mod trial;
mod variant;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use futures_util::future::try_join_all;

use self::trial::Trial;
use self::variant::{Variant, Workload};
use super::output::{Output, Progress};
use crate::services;

/// The number of equal parts of a run that are reported.
const WINDOWS: u32 = 10;

#[derive(Debug, Args)]
pub struct Arguments {
    /// How long the snapshot stays open; may be fractional.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Messages per second, for each variant.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    rate: u64,
    /// Run only these workloads. The hand-written Kafka consumer always runs, as the common reference.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Workload>,
    #[command(flatten)]
    output: Output,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    let duration = Duration::try_from_secs_f64(arguments.minutes * 60.0)
        .ok()
        .filter(|duration| !duration.is_zero())
        .context("`--minutes` must be a positive number")?;
    services::require()?;
    let (rate, progress) = (arguments.rate, Progress::default());
    // The phases do not overlap, so that no variant's setup or audit disturbs another's measurement.
    let mut trials = Vec::new();
    for variant in Variant::selected(&arguments.only) {
        trials.push(Box::pin(Trial::start(variant, rate.saturating_mul(duration.as_secs()))).await?);
    }
    try_join_all(trials.iter_mut().map(Trial::warm_up)).await?;
    let series =
        try_join_all(trials.iter_mut().map(|trial| trial.measure(rate, duration, &progress))).await?;
    let mut failures = Vec::new();
    for trial in trials {
        let name = trial.variant.name();
        failures.extend(Box::pin(trial.audit()).await.err().map(|error| format!("{name}: {error:#}")));
    }
    report::print(arguments, &series)?;
    Ok(failures)
}
