//! The soak test: seeded combinations of handler options, group protocol, backlog and overlapping faults.
//!
//! [`plan`] turns a seed and its [`theme`] into a plan, and [`execute`] runs it. The oracle of the fault scenarios checks
//! the result, along with the events left parked and the workers' readiness. [`queue`] does the same on a queue.

mod brokers;
mod clients;
mod execute;
mod incident;
mod inject;
mod plan;
mod queue;
mod recovery;
mod report;
mod requests;
mod second_service;
mod service;
mod slot;
mod snapshot;
mod theme;
mod timers;
mod traffic;
mod webhooks;

use std::fmt::Display;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use handstamp_tests::{PrivatePostgres, unique};
use serde::Serialize;

use self::plan::Plan;
use self::report::{SeedReport, SoakSummary};
use self::theme::Theme;

/// Guards against a hang in the lab itself. Stalled workers are detected much sooner, by lack of progress.
const SEED_TIMEOUT: Duration = Duration::from_mins(30);

#[derive(Debug, Args)]
pub struct Arguments {
    /// The broker. For a queue, the lab builds `lab-queues` with Cargo, unless `LAB_QUEUES_BIN` has its path.
    #[arg(long, default_value = "kafka", value_parser = ["kafka", "rabbitmq", "sqs", "redis", "pubsub", "share-groups", "nats", "service-bus"])]
    source: String,
    /// The first seed. A seed fixes the plan, but not the timing of processes and servers.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Start further seeds until this many minutes have passed; 0 runs one seed.
    #[arg(long, default_value_t = 10)]
    minutes: u32,
    /// Take turns among only these of Kafka's themes.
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
    if arguments.source == "kafka" {
        return runtime.block_on(run_on_kafka(arguments));
    }
    runtime.block_on(run_on_queue(arguments)).unwrap_or_else(|error| {
        eprintln!("{error:#}");
        ExitCode::FAILURE
    })
}

async fn run_on_kafka(arguments: &Arguments) -> ExitCode {
    let postgres = PrivatePostgres::launch().await;
    let run_seed = async |seed, logs| {
        let mut plan = Plan::draw(seed, Theme::of(seed, &arguments.only));
        plan.waves.truncate(arguments.waves.unwrap_or(usize::MAX));
        let mut report = SeedReport::new(seed, plan.clone());
        let ended =
            super::ended(Box::pin(execute::run(&postgres, &plan, logs, &mut report)), SEED_TIMEOUT).await;
        report.failures.extend(ended.err().map(|error| format!("{error:#}")));
        if report.failed() {
            // The seed may have ended in the middle of a fault.
            postgres.resume().await;
            postgres.start().await;
        }
        report
    };
    run_seeds(arguments, run_seed).await
}

async fn run_on_queue(arguments: &Arguments) -> Result<ExitCode> {
    anyhow::ensure!(arguments.only.is_empty(), "`--only` applies to Kafka; on a queue, choose a seed");
    let broker = queue::Broker::launch(&arguments.source).await?;
    let run_seed = async |seed, logs: PathBuf| {
        let mut plan = queue::Plan::draw(seed, &broker);
        plan.waves.truncate(arguments.waves.unwrap_or(usize::MAX));
        let mut report = SeedReport::new(seed, plan.clone());
        let ended =
            super::ended(Box::pin(queue::run(&broker, &plan, &logs, &mut report)), SEED_TIMEOUT).await;
        report.failures.extend(ended.err().map(|error| format!("{error:#}")));
        broker.restore_majority().await;
        report
    };
    Ok(run_seeds(arguments, run_seed).await)
}

/// Calls `run_seed` with each seed and the folder for its logs, and prints the results.
async fn run_seeds<P: Display + Serialize>(
    arguments: &Arguments,
    run_seed: impl AsyncFn(u64, PathBuf) -> SeedReport<P>,
) -> ExitCode {
    let (started, mut reports) = (Instant::now(), Vec::new());
    let logs =
        arguments.logs.clone().unwrap_or_else(|| std::env::temp_dir().join(unique("handstamp-lab-soak")));
    while reports.is_empty() || started.elapsed() < Duration::from_mins(arguments.minutes.into()) {
        let seed = arguments.seed.wrapping_add(reports.len() as u64);
        let (seed_started, logs) = (Instant::now(), logs.join(format!("seed-{seed}")));
        let mut report = run_seed(seed, logs.clone()).await;
        report.seconds = seed_started.elapsed().as_secs();
        if report.failed() || arguments.keep_logs {
            report.logs = Some(logs);
        } else {
            let _best_effort = fs::remove_dir_all(&logs);
        }
        eprintln!("{report}");
        reports.push(report);
    }
    let _not_empty = fs::remove_dir(&logs);
    let summary = SoakSummary::new(reports, started.elapsed());
    if arguments.json {
        println!("{}", serde_json::to_string(&summary).expect("numbers and strings"));
    } else {
        println!("{summary}");
    }
    if summary.failed() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}
