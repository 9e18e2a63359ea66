//! Measures how a campaign's time and memory grow with its size.

use anyhow::Result;
use clap::{Args, value_parser};
use serde_json::json;

use super::program::Kind;
use super::trial::{JobQueue, Trial};
use crate::benchmarks::output::{Output, Table};
use crate::services;

const MAX_MB: f64 = 100.0;

#[derive(Debug, Args)]
#[command(mut_arg("charts", |argument| argument.hide(true)))]
pub struct Arguments {
    /// The numbers of jobs. The ratios compare the last with the first.
    #[arg(long, value_delimiter = ',', default_value = "10000,100000", value_parser = value_parser!(u32).range(1_000..))]
    sizes: Vec<u32>,
    #[command(flatten)]
    output: Output,
}

pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    services::require_for(&[""; 0])?;
    let queue = JobQueue::handstamp(["campaign"; 2])?;
    let mut table = Table::with_head(["jobs", "submit s", "run s", "cancel s", "cancelled", "peak MB"]);
    let (mut results, mut times, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for &jobs in &arguments.sizes {
        let backlog = Trial::new(&queue, Kind::Campaign).await?.backlog(jobs).await?;
        let cancellation = Trial::new(&queue, Kind::Campaign).await?.cancel(jobs).await?;
        let submit = f64::from(jobs) / backlog.submitted_per_second;
        let (run, cancel) = (backlog.run_seconds, cancellation.seconds);
        let peak_mb = backlog.peak_mb.max(cancellation.peak_mb);
        if peak_mb > MAX_MB {
            failures.push(format!("the worker used {peak_mb:.0} MB for {jobs} jobs, more than {MAX_MB}"));
        }
        results.push(json!({
            "jobs": jobs, "submit_seconds": submit, "run_seconds": run, "cancel_seconds": cancel,
            "cancelled": cancellation.jobs, "peak_mb": peak_mb,
        }));
        times.push([submit, run, cancel]);
        let [submit, run, cancel] = [submit, run, cancel].map(|seconds| format!("{seconds:.2}"));
        table.add([
            jobs.to_string(),
            submit,
            run,
            cancel,
            cancellation.jobs.to_string(),
            format!("{peak_mb:.0}"),
        ]);
    }
    if let [small, .., large] = times[..] {
        let ratios = [0_usize, 1, 2].map(|phase| large[phase] / small[phase]);
        results.push(json!({ "ratios": { "submit": ratios[0], "run": ratios[1], "cancel": ratios[2] } }));
        let [submit, run, cancel] = ratios.map(|ratio| format!("{ratio:.1}"));
        table.add(["ratio".to_owned(), submit, run, cancel, String::new(), String::new()]);
    }
    arguments.output.print(&results, &table).map(|()| failures)
}
