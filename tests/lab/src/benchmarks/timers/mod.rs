//! What waiting timers cost, and how promptly due ones fire.

mod idle;
mod report;
mod trial;

use std::time::Duration;

use anyhow::Result;
use clap::{Args, value_parser};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use self::trial::Trial;
use super::output::{Output, Progress};
use crate::services;

/// An idle backend publishes its page counts up to 10 s late. Those of the setup must not count.
const SETTLE: Duration = Duration::from_secs(11);

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The number of timers that wait throughout the run.
    #[arg(long, default_value_t = 1_000_000)]
    waiting: u32,
    /// How long to measure the idle workers in each round.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(2..))]
    idle_seconds: u64,
    /// The number of jobs per variant and round.
    #[arg(long, default_value_t = 3_000, value_parser = value_parser!(u32).range(2..))]
    jobs: u32,
    /// The number of timers whose lateness is measured.
    #[arg(long, default_value_t = 12, value_parser = value_parser!(u32).range(1..))]
    samples: u32,
    /// The number of timers that are due at once.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..))]
    backlog: u32,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require_for(&[""; 0])?;
    let line = Progress::default().line("timers", 2 * arguments.rounds);
    let mut trials = try_join_all([0, arguments.waiting].map(Trial::start)).await?;
    sleep(SETTLE).await;
    // The idle phases come first, because jobs leave work for autovacuum.
    let window = Duration::from_secs(arguments.idle_seconds);
    for _ in 0..arguments.rounds {
        try_join_all(trials.iter_mut().map(|trial| trial.measure_idle(window))).await?;
        line.inc(1);
    }
    try_join_all(trials.iter_mut().map(|trial| trial.measure_lateness(arguments.samples))).await?;
    let mut order = [0, 1];
    for _ in 0..arguments.rounds {
        for index in order {
            trials[index].measure_jobs(arguments.jobs).await?;
        }
        order.reverse();
        line.inc(1);
    }
    for trial in &mut trials {
        trial.measure_backlog(arguments.backlog).await?;
    }
    let results = try_join_all(trials.into_iter().map(Trial::finish)).await?;
    line.finish_and_clear();
    report::print(&arguments.output, &results[0], &results[1])?;
    Ok(Vec::new())
}
