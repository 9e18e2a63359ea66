//! The fault lab. It kills, freezes, disconnects and evicts worker processes on private PostgreSQL and Kafka servers
//! under continuous load, and an oracle checks the results.
//!
//! # Adding a scenario
//!
//! Add a file to [`scenarios`] with `pub const SCENARIO: Scenario` and an `async fn run(trial: Arc<Trial>)`, and
//! list it in `scenarios::ALL`. A new kind of fault also needs a variant of [`scenario::Fault`].
//!
//! 1. `trial.testbed(Setup::default())` opens a topic, a group, a database and a load. A scenario may open several.
//! 2. `testbed.spawn_worker(&WorkerSpec::fixed("0"))` starts a worker process, a [`process::WorkerProcess`].
//! 3. While `trial.wants(Fault::…)`: inject the fault and call `trial.injected(…)`. Call `trial.observed(…)` only on
//!    independent evidence, such as an exit status, the server's catalog or another process's report.
//!    `testbed.journal` holds the reports of all processes.
//! 4. `trial.close(testbed, members)` waits until everything is processed, and compares the result with the ledger.
//!
//! A scenario that moves Kafka's offsets ahead of the database suspends the oracle meanwhile (`testbed.pause_watch()`),
//! and adds any unread records that it deletes to the ledger.
//!
//! Report other violations with `trial.record_violation`. An error, panic or timeout also fails the scenario.

mod coverage;
mod defect;
mod extra_member;
mod health;
mod journal;
mod ledger;
mod load;
mod mock;
mod offsets;
mod oracle;
mod partition_starts;
mod process;
mod progress;
mod report;
mod results;
mod scenario;
mod scenarios;
mod servers;
pub mod soak;
mod testbed;
mod trial;
mod worker;

use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use futures_util::FutureExt;
use tokio::time::timeout;

use self::report::{ScenarioReport, Summary};
use self::results::{Origin, Results};
use self::scenario::{Scenario, Size};
use self::servers::Servers;
use self::trial::Trial;
pub use self::worker::{WorkerArguments, work};

#[derive(Debug, Args)]
pub struct Arguments {
    /// How many faults each scenario injects.
    #[arg(long, value_enum, default_value_t = Size::Ci)]
    size: Size,
    /// Run only these scenarios, such as F1,F2.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Print the summary as one JSON object.
    #[arg(long)]
    json: bool,
    /// The file that records finished scenarios [default: a file in the temporary folder].
    #[arg(long)]
    state: Option<PathBuf>,
    /// Rerun finished scenarios.
    #[arg(long)]
    fresh: bool,
    /// Also keep the worker logs of scenarios that pass.
    #[arg(long)]
    keep_logs: bool,
    /// The seed for random choices. It does not fix the timing of processes and servers.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run workers without an inbox to test the oracle. The run must fail.
    #[arg(long, hide = true)]
    broken: Option<worker::Broken>,
}

/// Runs the scenarios. Fails if any of them does.
pub fn run(arguments: &Arguments) -> ExitCode {
    let runtime = tokio::runtime::Runtime::new().map_err(Into::into);
    match runtime.and_then(|runtime| runtime.block_on(run_scenarios(arguments))) {
        Ok(summary) => {
            if arguments.json {
                println!("{}", serde_json::to_string(&summary).expect("numbers and strings"));
            } else {
                println!("{summary}");
            }
            // Print these last, where a reader of the log looks first.
            for (scenario, reason) in summary.reasons() {
                eprintln!("==> {scenario} failed: {reason}");
            }
            if summary.failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run_scenarios(arguments: &Arguments) -> Result<Summary> {
    let rows = chosen(&arguments.only)?;
    let path = arguments.state.clone().unwrap_or_else(|| Results::default_path(arguments.size));
    let origin = Origin::of(arguments)?;
    let mut results =
        if arguments.fresh { Results::fresh(&path, origin) } else { Results::open(&path, origin)? };
    let mut servers = None;
    let mut reports = Vec::new();
    for scenario in rows {
        let report = if let Some(report) = results.get(scenario.id) {
            report.clone()
        } else {
            let servers = match &servers {
                Some(servers) => Arc::clone(servers),
                None => Arc::clone(
                    servers.insert(Arc::new(Servers::open(arguments, path.with_extension("logs")).await)),
                ),
            };
            let report = run_scenario(Arc::clone(&servers), *scenario, arguments.size).await;
            if report.failed() {
                servers.repair().await;
            }
            results.keep(report.clone())?;
            report
        };
        if arguments.json {
            eprintln!("{report}");
        } else {
            println!("{report}");
        }
        reports.push(report);
    }
    Ok(Summary::new(arguments.size.name(), reports))
}

async fn run_scenario(servers: Arc<Servers>, scenario: Scenario, size: Size) -> ScenarioReport {
    let started = Instant::now();
    let trial = Arc::new(Trial::new(servers, scenario, size));
    if let Err(error) = ended((scenario.run)(Arc::clone(&trial)), size.limit()).await {
        trial.record_violation(format!("{error:#}"));
    }
    trial.finish(started.elapsed())
}

/// Returns the scenario's result. A panic or a timeout is an error too.
async fn ended(run: impl Future<Output = Result<()>>, limit: Duration) -> Result<()> {
    match AssertUnwindSafe(timeout(limit, run)).catch_unwind().await {
        Ok(Ok(ended)) => ended,
        Ok(Err(_)) => bail!("timed out after {limit:?}"),
        // The test support crate panics on failure, and has already printed the cause.
        Err(_) => bail!("it panicked, see above"),
    }
}

fn chosen(only: &[String]) -> Result<Vec<&'static Scenario>> {
    for id in only {
        ensure!(scenarios::ALL.iter().any(|scenario| scenario.id == id), "unknown scenario {id}");
    }
    let wanted = |scenario: &&Scenario| only.is_empty() || only.iter().any(|id| id == scenario.id);
    Ok(scenarios::ALL.iter().filter(wanted).collect())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn a_scenario_that_times_out_fails() {
        let error = ended(pending(), Duration::ZERO).await.expect_err("it did not end");
        assert!(error.to_string().contains("timed out"), "{error}");
    }
}
