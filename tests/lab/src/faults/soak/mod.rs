//! The soak test: seeded combinations of handler options, group protocol, backlog and overlapping faults.
//!
//! [`plan`] turns a seed and its [`theme`] into a plan, and [`execute`] runs it. The oracle of the fault scenarios checks
//! the result, along with the events left parked and the workers' readiness.

mod brokers;
mod execute;
mod incident;
mod inject;
mod plan;
mod report;
mod slot;
mod theme;
mod traffic;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use handstamp_tests::{PrivatePostgres, unique};

use self::plan::Plan;
use self::report::{SeedReport, SoakSummary};
use self::theme::Theme;

/// Guards against a hang in the lab itself. Stalled workers are detected much sooner, by lack of progress.
const SEED_TIMEOUT: Duration = Duration::from_mins(30);

#[derive(Debug, Args)]
pub struct Arguments {
    /// The first seed. A seed fixes the plan, but not the timing of processes and servers.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Start further seeds until this many minutes have passed; 0 runs one seed.
    #[arg(long, default_value_t = 10)]
    minutes: u32,
    /// Take turns among only these themes.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Theme>,
    /// Inject at most this many of each seed's waves; 0 leaves only the fault of its theme.
    #[arg(long)]
    waves: Option<usize>,
    /// Print the summary as one JSON object.
    #[arg(long)]
    json: bool,
    /// Folder for the worker logs of failed seeds [default: a new temporary folder].
    #[arg(long)]
    logs: Option<PathBuf>,
    /// Also keep the logs of seeds that pass.
    #[arg(long)]
    keep_logs: bool,
}

/// Runs the soak test. Fails if any seed does.
pub fn run(arguments: &Arguments) -> ExitCode {
    let runtime = tokio::runtime::Runtime::new().expect("the process can start threads");
    let summary = runtime.block_on(run_seeds(arguments));
    if arguments.json {
        println!("{}", serde_json::to_string(&summary).expect("numbers and strings"));
    } else {
        println!("{summary}");
    }
    if summary.failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

async fn run_seeds(arguments: &Arguments) -> SoakSummary {
    let started = Instant::now();
    let postgres = PrivatePostgres::launch().await;
    let logs =
        arguments.logs.clone().unwrap_or_else(|| std::env::temp_dir().join(unique("handstamp-lab-soak")));
    let Arguments { mut seed, minutes, waves, keep_logs, .. } = *arguments;
    let mut reports = Vec::new();
    loop {
        let mut plan = Plan::draw(seed, Theme::of(seed, &arguments.only));
        plan.waves.truncate(waves.unwrap_or(usize::MAX));
        let report = run_seed(&postgres, &plan, &logs, keep_logs).await;
        eprintln!("{report}");
        if report.failed() {
            // The seed may have ended in the middle of a fault.
            postgres.resume().await;
            postgres.start().await;
        }
        reports.push(report);
        if started.elapsed() >= Duration::from_mins(minutes.into()) {
            let _not_empty = fs::remove_dir(&logs);
            return SoakSummary::new(reports, started.elapsed());
        }
        seed = seed.wrapping_add(1);
    }
}

async fn run_seed(postgres: &PrivatePostgres, plan: &Plan, logs: &Path, keep_logs: bool) -> SeedReport {
    let started = Instant::now();
    let logs = logs.join(format!("seed-{}", plan.seed));
    let mut report = SeedReport::new(plan.clone());
    let execution = Box::pin(execute::run(postgres, plan, logs.clone(), &mut report));
    if let Err(error) = super::ended(execution, SEED_TIMEOUT).await {
        report.failures.push(format!("{error:#}"));
    }
    report.seconds = started.elapsed().as_secs();
    if report.failed() || keep_logs {
        report.logs = Some(logs);
    } else {
        let _best_effort = fs::remove_dir_all(&logs);
    }
    report
}
