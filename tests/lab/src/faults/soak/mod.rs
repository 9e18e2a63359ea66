//! The soak test: seeded combinations of handler options, group protocol, backlog and overlapping faults.
//!
//! [`plan`] turns a seed into a plan, [`execute`] runs it, and the oracle of the fault scenarios checks the result.

mod execute;
mod inject;
mod plan;
mod report;
mod slot;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use handstamp_tests::{PrivateKafka, PrivatePostgres, unique};

use self::plan::Plan;
use self::report::{SeedReport, SoakSummary};
use super::arena::Arena;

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
    // Large batches deadlock on the shared accounts. At the default of 1 s, detection dominates the run time.
    let postgres = PrivatePostgres::with_flags("-c deadlock_timeout=100ms");
    let (postgres, kafka) = tokio::join!(postgres, PrivateKafka::launch());
    let logs =
        arguments.logs.clone().unwrap_or_else(|| std::env::temp_dir().join(unique("handstamp-lab-soak")));
    let Arguments { mut seed, minutes, keep_logs, .. } = *arguments;
    let mut arena = Arena { postgres, kafka, logs, keep_logs, seed, broken: None };
    let mut reports = Vec::new();
    loop {
        let report = run_seed(&arena, seed).await;
        eprintln!("{report}");
        if report.failed() {
            arena.mend().await;
        }
        reports.push(report);
        if started.elapsed() >= Duration::from_mins(minutes.into()) {
            let _not_empty = fs::remove_dir(&arena.logs);
            return SoakSummary::new(reports, started.elapsed());
        }
        seed = seed.wrapping_add(1);
        // Earlier seeds' offsets slow down the coordinator's load after a restart. If leadership changes during that
        // load, Kafka 4.3.1 can leave the coordinator unusable.
        arena.kafka = PrivateKafka::launch().await;
    }
}

async fn run_seed(arena: &Arena, seed: u64) -> SeedReport {
    let started = Instant::now();
    let plan = Plan::draw(seed);
    let logs = arena.logs.join(format!("seed-{seed}"));
    let mut report = SeedReport::new(plan.clone());
    let execution = Box::pin(execute::run(arena, &plan, logs.clone(), &mut report));
    if let Err(error) = super::ended(execution, SEED_TIMEOUT).await {
        report.failures.push(format!("{error:#}"));
    }
    report.seconds = started.elapsed().as_secs();
    if report.failed() || arena.keep_logs {
        report.logs = Some(logs);
    } else {
        let _best_effort = fs::remove_dir_all(&logs);
    }
    report
}
