//! Kills a consumer repeatedly, and restarts it at once.
//!
//! On Kafka, a kill comes 1 to 8 seconds after the consumer starts processing. Timed from the previous kill, most would
//! hit a process that is still waiting for its predecessor's session to expire.

mod queue;
mod report;
mod schedule;
mod trial;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;

use self::queue::QueuePlan;
use self::report::{Published, Summary, failure};
use self::trial::Plan;
use super::concurrent::run_concurrently;
use super::consumers::Consumer;
use super::output::{Output, Progress};
use super::queues::program;
use super::record::Record;
use crate::services;

const VARIANTS: [Variant; 4] = [
    Variant { name: "a1", consumer: Consumer::A1, published: Published { duplicates: 3_648, lost: 0 } },
    Variant { name: "a2", consumer: Consumer::A2, published: Published { duplicates: 2_881, lost: 63 } },
    Variant { name: "b", consumer: Consumer::B, published: Published { duplicates: 5, lost: 0 } },
    Variant { name: "c", consumer: Consumer::Batched, published: Published { duplicates: 0, lost: 0 } },
];

struct Variant {
    name: &'static str,
    consumer: Consumer,
    published: Published,
}

#[derive(Debug, Args)]
pub struct Arguments {
    /// The broker. For a queue, the lab builds `lab-queues` with Cargo, unless `LAB_QUEUES_BIN` has its path.
    #[arg(long, default_value = "kafka", value_parser = ["kafka", "rabbitmq", "sqs", "redis", "pubsub", "share-groups", "nats", "service-bus"])]
    source: String,
    /// The consumer. a1: auto-commit, one message at a time; a2: auto-commit, 100 at a time; b: no inbox, acknowledges
    /// after COMMIT; c: handstamp. Queues have only b and c.
    #[arg(long, default_value = "all", value_parser = PossibleValuesParser::new(["a1", "a2", "b", "c", "all"]))]
    variant: String,
    /// Runs per variant.
    #[arg(long, default_value_t = 5)]
    runs: u64,
    /// Messages per run [default: 10000 on Kafka, 2000 on a queue].
    #[arg(long)]
    messages: Option<u64>,
    /// Kills per run. Each sends SIGKILL to a consumer that is processing messages.
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// The seed for the kill schedule, which all variants share.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Append finished runs to this file, and skip the runs that it already has.
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

impl Arguments {
    fn is_kafka(&self) -> bool {
        self.source == "kafka"
    }

    fn messages(&self) -> u64 {
        self.messages.unwrap_or(if self.is_kafka() { 10_000 } else { 2_000 })
    }
}

/// Runs the variants concurrently, and returns the failures.
pub async fn run(arguments: &Arguments) -> Result<Vec<String>> {
    let chosen: Vec<_> = VARIANTS
        .iter()
        .filter(|variant| ["all", variant.name].contains(&&*arguments.variant))
        .filter(|variant| arguments.is_kafka() || matches!(variant.consumer, Consumer::B | Consumer::Batched))
        .collect();
    ensure!(!chosen.is_empty(), "variant {} needs Kafka; use b, c or all", arguments.variant);
    services::require_for(&[&arguments.source])?;
    let program = if arguments.is_kafka() { None } else { Some(program::for_kills()?) };
    let record = Record::open(arguments.record.as_deref())?;
    let progress = Progress::default();
    let runs =
        chosen.iter().map(|variant| run_variant(variant, arguments, program.as_deref(), &record, &progress));
    let (summaries, mut failures) = run_concurrently(runs).await;
    if failures.is_empty() {
        let name =
            if arguments.is_kafka() { "kill".to_owned() } else { format!("kill-{}", arguments.source) };
        arguments.output.draw(
            &name,
            &report::chart(&summaries, &arguments.source, arguments.messages(), arguments.kills),
        )?;
    }
    arguments.output.print(&summaries, &report::table(&summaries))?;
    failures.extend(summaries.iter().flat_map(|summary| failure(summary, arguments.kills as u64)));
    Ok(failures)
}

async fn run_variant(
    variant: &Variant,
    arguments: &Arguments,
    queue_program: Option<&Path>,
    record: &Record,
    progress: &Progress,
) -> Result<Summary> {
    let Arguments { runs, kills, seed, .. } = *arguments;
    let (source, messages) = (&*arguments.source, arguments.messages());
    let line = progress.line(variant.name, messages);
    let mut trials = Vec::new();
    for run in 1..=runs {
        let name = variant.name;
        let of = format!("kill {name}, run {run}, seed {seed}, {messages} messages, {kills} kills");
        trials.push(if let Some(program) = queue_program {
            let has_inbox = variant.consumer == Consumer::Batched;
            let plan = QueuePlan { program, broker: source, has_inbox, messages, kills: kills as u64, seed };
            record.get_or_make(format!("{of}, {source}"), async || plan.run(run, &line).await).await?
        } else {
            let plan =
                Plan { consumer: variant.consumer, messages, pauses: schedule::pauses(seed, run, kills) };
            record.get_or_make(of, async || plan.run(run, &line).await).await?
        });
    }
    line.finish_and_clear();
    Ok(Summary::of(source, variant.name, arguments.is_kafka().then_some(variant.published), trials))
}
