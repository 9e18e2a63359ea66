//! The published experiments, run again: consumers as they are often written beside handstamp, under the same
//! kills, stalls and load, counted by somebody who shares nothing with them.

mod abreast;
mod attribute;
mod books;
mod chart;
mod comparison;
mod consumers;
mod end;
mod feed;
mod group;
mod inbox;
mod kill;
mod member;
mod output;
mod queues;
mod record;
mod relay;
mod statistics;
mod storage;
mod stored;
mod sweep;
mod throughput;
mod windows;
mod zombie;

use std::process::ExitCode;

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Experiment {
    /// Consumers that are killed while they credit.
    Kill(kill::Arguments),
    /// Consumers that stall for longer than max.poll.interval.ms, and go on as if nothing had happened.
    Zombie(zombie::Arguments),
    /// One consumer and a full topic.
    Throughput(throughput::Arguments),
    /// Measure throughput and memory on RabbitMQ and Redis.
    Queues(queues::Arguments),
    /// Measure how fast `mode = stored` applies messages while it ingests a backlog.
    Stored(stored::Arguments),
    /// Bytes that the database needs to remember an id.
    Storage(storage::Arguments),
    /// B4: what forgetting costs those who apply.
    Sweep(sweep::Arguments),
    /// What the inbox takes over many windows.
    Windows(windows::Arguments),
    /// How fast what handlers publish is sent.
    Relay(relay::Arguments),
    /// B6: what the attribute costs the compiler.
    Attribute(attribute::Arguments),
    /// One consumer process of an experiment.
    #[command(hide = true)]
    Consume(consumers::Arguments),
}

/// Fails if handstamp did, or if the experiment showed nothing.
pub fn run(experiment: &Experiment) -> ExitCode {
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("no threads can be started: {error}");
            return ExitCode::FAILURE;
        }
    };
    let failings = runtime.block_on(async {
        match experiment {
            Experiment::Kill(arguments) => kill::run(arguments).await,
            Experiment::Zombie(arguments) => zombie::run(arguments).await,
            Experiment::Throughput(arguments) => throughput::run(arguments).await,
            Experiment::Queues(arguments) => queues::run(arguments).await,
            Experiment::Stored(arguments) => stored::run(arguments).await,
            Experiment::Storage(arguments) => storage::run(arguments).await,
            Experiment::Sweep(arguments) => sweep::run(arguments).await,
            Experiment::Windows(arguments) => windows::run(arguments).await,
            Experiment::Relay(arguments) => relay::run(arguments).await,
            Experiment::Attribute(arguments) => attribute::run(arguments),
            Experiment::Consume(arguments) => consumers::run(arguments).await.map(|()| Vec::new()),
        }
    });
    match failings {
        Ok(failings) if failings.is_empty() => ExitCode::SUCCESS,
        Ok(failings) => {
            for failing in failings {
                eprintln!("failed: {failing}");
            }
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
