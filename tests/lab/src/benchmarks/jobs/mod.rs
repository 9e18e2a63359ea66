//! Compares jobs with other job queues on the same PostgreSQL server.

pub mod campaign;
pub mod program;
mod trial;

use std::path::PathBuf;

use anyhow::Result;
use clap::{Args, value_parser};
use serde::Serialize;

use self::program::Kind;
use self::trial::{JobQueue, Trial};
use super::output::{Output, Table};
use super::statistics::median;
use crate::services;

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// A program on River, with the commands that the lab's README describes.
    #[arg(long, value_name = "EXECUTABLE")]
    river: Option<PathBuf>,
    /// The same on graphile-worker, which Node.js runs.
    #[arg(long, value_name = "SCRIPT")]
    graphile: Option<String>,
    /// The size of a backlog. A quarter as many jobs make an external call.
    #[arg(long, default_value_t = 20_000, value_parser = value_parser!(u32).range(400..))]
    jobs: u32,
    /// The number of interleaved rounds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    #[command(flatten)]
    output: Output,
}

/// One queue's results.
#[derive(Clone, Copy, Serialize)]
struct Results {
    queue: &'static str,
    backlog_per_second: f64,
    calls_per_second: f64,
    calls_peak_mb: f64,
    submitted_per_second: f64,
    delay_ms: f64,
    /// The rate of concurrent submitters, against the same without notifications.
    #[serde(skip_serializing_if = "Option::is_none")]
    notifying_ratio: Option<f64>,
    /// The same, with commits of 10 ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    slow_notifying_ratio: Option<f64>,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require_for(&[""; 0])?;
    let queues = queues(arguments)?;
    let mut rounds = Vec::new();
    for round in 1..=arguments.rounds {
        for (index, queue) in queues.iter().enumerate() {
            let results = measure(queue, arguments.jobs, index == 0).await?;
            eprintln!("round {round}: {}", serde_json::to_string(&results)?);
            rounds.push(results);
        }
    }
    let medians: Vec<_> = queues.iter().map(|queue| medians(queue.name, &rounds)).collect();
    let mut table = Table::with_head([
        "queue",
        "backlog/s",
        "calls/s",
        "peak MB",
        "submitted/s",
        "delay ms",
        "notifying ÷ not",
        "with slow commits",
    ]);
    for results in &medians {
        table.add([
            results.queue.to_owned(),
            format!("{:.0}", results.backlog_per_second),
            format!("{:.0}", results.calls_per_second),
            format!("{:.0}", results.calls_peak_mb),
            format!("{:.0}", results.submitted_per_second),
            format!("{:.1}", results.delay_ms),
            results.notifying_ratio.map_or_else(String::new, |ratio| format!("{ratio:.2}")),
            results.slow_notifying_ratio.map_or_else(String::new, |ratio| format!("{ratio:.2}")),
        ]);
    }
    arguments.output.print(&medians, &table).map(|()| Vec::new())
}

fn queues(arguments: &Arguments) -> Result<Vec<JobQueue>> {
    let mut queues = vec![JobQueue::handstamp(["credit", "call"])?];
    if let Some(program) = &arguments.river {
        for (name, work) in [("River", "2000 20 tx"), ("River, not atomic", "2000 20 after")] {
            queues.push(JobQueue { name, program: program.clone(), prefix: Vec::new(), work: [work; 2] });
        }
    }
    if let Some(script) = &arguments.graphile {
        let (name, prefix) = ("graphile-worker", vec![script.clone()]);
        queues.push(JobQueue { name, program: "node".into(), prefix, work: ["24 500", "500 500"] });
    }
    Ok(queues)
}

async fn measure(queue: &JobQueue, jobs: u32, is_ours: bool) -> Result<Results> {
    let credits = Trial::new(queue, Kind::Credit).await?.backlog(jobs).await?;
    let calls = Trial::new(queue, Kind::Call).await?.backlog(jobs / 4).await?;
    Ok(Results {
        queue: queue.name,
        backlog_per_second: credits.applied_per_second,
        calls_per_second: calls.applied_per_second,
        calls_peak_mb: calls.peak_mb,
        submitted_per_second: credits.submitted_per_second,
        delay_ms: Trial::new(queue, Kind::Credit).await?.delay(jobs.min(20_000) / 400).await?,
        notifying_ratio: if is_ours {
            Some(Trial::notifying_ratio(queue, jobs / 10, false).await?)
        } else {
            None
        },
        slow_notifying_ratio: if is_ours {
            Some(Trial::notifying_ratio(queue, jobs / 40, true).await?)
        } else {
            None
        },
    })
}

fn medians(queue: &'static str, rounds: &[Results]) -> Results {
    let own = || rounds.iter().filter(|results| results.queue == queue);
    Results {
        queue,
        backlog_per_second: median(own().map(|results| results.backlog_per_second)),
        calls_per_second: median(own().map(|results| results.calls_per_second)),
        calls_peak_mb: median(own().map(|results| results.calls_peak_mb)),
        submitted_per_second: median(own().map(|results| results.submitted_per_second)),
        delay_ms: median(own().map(|results| results.delay_ms)),
        notifying_ratio: median(own().map(|results| results.notifying_ratio)),
        slow_notifying_ratio: median(own().map(|results| results.slow_notifying_ratio)),
    }
}
