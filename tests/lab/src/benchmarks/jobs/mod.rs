//! Compares jobs with other job queues on the same PostgreSQL server.

pub mod campaign;
pub mod program;
mod status;
mod trial;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use self::program::Kind;
use self::trial::{JobQueue, Trial};
use super::output::{Output, Table};
use super::statistics::median;
use crate::services;

const CONCURRENT: &str = "handstamp, workers = 18";
const BATCHED: &str = "handstamp, batch = 500";

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// A program on River for Go, with the commands that the lab's README describes.
    #[arg(long, value_name = "EXECUTABLE")]
    river: Option<PathBuf>,
    /// The same on River for Rust, built from `tests/lab/peers/river`.
    #[arg(long, value_name = "EXECUTABLE")]
    river_rust: Option<PathBuf>,
    /// The same on graphile-worker, which Node.js runs.
    #[arg(long, value_name = "SCRIPT")]
    graphile: Option<String>,
    /// The same on pg-boss: `tests/lab/peers/pg-boss/main.js`.
    #[arg(long, value_name = "SCRIPT")]
    pg_boss: Option<String>,
    /// The size of a backlog. A quarter as many jobs make an external call.
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u32).range(400..))]
    jobs: u32,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Run only these measurements.
    #[arg(long, value_delimiter = ',')]
    only: Vec<Measurement>,
    #[command(flatten)]
    output: Output,
}

impl Arguments {
    fn selects(&self, measurement: Measurement) -> bool {
        self.only.is_empty() || self.only.contains(&measurement)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Measurement {
    /// Submitting jobs of two statements, and then running them.
    Backlog,
    /// Running jobs that make an external call.
    Calls,
    /// The time until an idle worker runs a job.
    Delay,
    /// The cost of waking workers.
    Notifying,
    /// `job_status` among a million waiting jobs, against 10,000.
    Status,
}

/// One queue's results, where they were measured.
#[derive(Clone, Copy, Default, Serialize)]
struct Results {
    queue: &'static str,
    backlog_per_second: Option<f64>,
    /// handstamp's backlog rate with default options, against this queue's.
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog_ratio: Option<f64>,
    /// The same with `workers = 18`.
    #[serde(skip_serializing_if = "Option::is_none")]
    concurrent_backlog_ratio: Option<f64>,
    /// The same with `batch = 500`.
    #[serde(skip_serializing_if = "Option::is_none")]
    batched_backlog_ratio: Option<f64>,
    calls_per_second: Option<f64>,
    calls_peak_mb: Option<f64>,
    submitted_per_second: Option<f64>,
    delay_ms: Option<f64>,
    /// The rate of concurrent submitters, against the same without notifications.
    #[serde(skip_serializing_if = "Option::is_none")]
    notifying_ratio: Option<f64>,
    /// The same, with commits of 10 ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    slow_notifying_ratio: Option<f64>,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require_for(&[""; 0])?;
    if arguments.only != [Measurement::Status] {
        compare(arguments).await?;
    }
    if arguments.selects(Measurement::Status) {
        return status::run(arguments.rounds, &arguments.output).await;
    }
    Ok(Vec::new())
}

async fn compare(arguments: &Arguments) -> Result<()> {
    let queues = queues(arguments)?;
    let mut rounds = Vec::new();
    for round in 1..=arguments.rounds {
        for (index, queue) in queues.iter().enumerate() {
            let results = measure(queue, arguments, index == 0).await?;
            eprintln!("round {round}: {}", serde_json::to_string(&results)?);
            rounds.push(results);
        }
    }
    let medians: Vec<_> = queues.iter().map(|queue| medians(queue.name, &rounds)).collect();
    let mut table = Table::with_head([
        "queue",
        "backlog/s",
        "default ÷ this",
        "concurrent ÷ this",
        "batched ÷ this",
        "calls/s",
        "peak MB",
        "submitted/s",
        "delay ms",
        "notifying ÷ not",
        "with slow commits",
    ]);
    let cell =
        |value: Option<f64>, digits| value.map_or_else(String::new, |value| format!("{value:.digits$}"));
    for results in &medians {
        table.add([
            results.queue.to_owned(),
            cell(results.backlog_per_second, 0),
            cell(results.backlog_ratio, 2),
            cell(results.concurrent_backlog_ratio, 2),
            cell(results.batched_backlog_ratio, 2),
            cell(results.calls_per_second, 0),
            cell(results.calls_peak_mb, 0),
            cell(results.submitted_per_second, 0),
            cell(results.delay_ms, 1),
            cell(results.notifying_ratio, 2),
            cell(results.slow_notifying_ratio, 2),
        ]);
    }
    arguments.output.print(&medians, &table)
}

fn queues(arguments: &Arguments) -> Result<Vec<JobQueue>> {
    let mut queues = vec![JobQueue::handstamp(["credit", "call"])?];
    if arguments.selects(Measurement::Backlog) {
        for (name, flag) in [
            (CONCURRENT, None),
            ("handstamp, workers = 18, job keys", Some("--keyed")),
            ("handstamp, workers = 18, chosen ids", Some("--chosen-ids")),
        ] {
            let mut queue = JobQueue { name, ..JobQueue::handstamp(["concurrent-credit", "call"])? };
            queue.prefix.extend(flag.map(str::to_owned));
            queues.push(queue);
        }
    }
    if arguments.selects(Measurement::Backlog) || arguments.selects(Measurement::Calls) {
        queues.push(JobQueue { name: BATCHED, ..JobQueue::handstamp(["batched-credit", "batched-call"])? });
    }
    for (program, names) in [
        (&arguments.river, ["River", "River, not atomic"]),
        (&arguments.river_rust, ["River for Rust", "River for Rust, not atomic"]),
    ] {
        let Some(program) = program else { continue };
        for (name, work) in names.into_iter().zip(["2000 20 tx", "2000 20 after"]) {
            queues.push(JobQueue { name, program: program.clone(), prefix: Vec::new(), work: [work; 2] });
        }
    }
    for (script, name, work) in [
        (&arguments.graphile, "graphile-worker", ["24 500", "500 500"]),
        (&arguments.pg_boss, "pg-boss", ["1 500"; 2]),
    ] {
        let Some(script) = script else { continue };
        queues.push(JobQueue { name, program: "node".into(), prefix: vec![script.clone()], work });
    }
    Ok(queues)
}

async fn measure(queue: &JobQueue, arguments: &Arguments, is_ours: bool) -> Result<Results> {
    let (jobs, mut results) = (arguments.jobs, Results { queue: queue.name, ..Results::default() });
    if arguments.selects(Measurement::Backlog) {
        let credits = Trial::new(queue, Kind::Credit).await?.backlog(jobs).await?;
        results.backlog_per_second = Some(credits.applied_per_second);
        results.submitted_per_second = Some(credits.submitted_per_second);
    }
    // The calls of the default row already have many workers.
    if arguments.selects(Measurement::Calls) && !queue.name.starts_with(CONCURRENT) {
        let calls = Trial::new(queue, Kind::Call).await?.backlog(jobs / 4).await?;
        results.calls_per_second = Some(calls.applied_per_second);
        results.calls_peak_mb = Some(calls.peak_mb);
    }
    if arguments.selects(Measurement::Delay) {
        results.delay_ms = Some(Trial::new(queue, Kind::Credit).await?.delay(jobs.min(20_000) / 400).await?);
    }
    if is_ours && arguments.selects(Measurement::Notifying) {
        results.notifying_ratio = Some(Trial::notifying_ratio(queue, jobs / 10, false).await?);
        results.slow_notifying_ratio = Some(Trial::notifying_ratio(queue, jobs / 40, true).await?);
    }
    Ok(results)
}

fn medians(queue: &'static str, rounds: &[Results]) -> Results {
    let own = || rounds.iter().filter(|results| results.queue == queue);
    let backlog = |name: &str| {
        median(
            rounds.iter().filter(|results| results.queue == name).map(|results| results.backlog_per_second),
        )
    };
    let ratio = |name| backlog(name).zip(backlog(queue)).map(|(ours, theirs)| ours / theirs);
    Results {
        queue,
        backlog_per_second: backlog(queue),
        backlog_ratio: ratio("handstamp"),
        concurrent_backlog_ratio: ratio(CONCURRENT),
        batched_backlog_ratio: ratio(BATCHED),
        calls_per_second: median(own().map(|results| results.calls_per_second)),
        calls_peak_mb: median(own().map(|results| results.calls_peak_mb)),
        submitted_per_second: median(own().map(|results| results.submitted_per_second)),
        delay_ms: median(own().map(|results| results.delay_ms)),
        notifying_ratio: median(own().map(|results| results.notifying_ratio)),
        slow_notifying_ratio: median(own().map(|results| results.slow_notifying_ratio)),
    }
}
