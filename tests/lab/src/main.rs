//! Fault tests and benchmarks for handstamp.

mod benchmarks;
mod faults;
mod guard;
mod mutants;
mod services;
mod simulate;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Fault tests and benchmarks for handstamp.
#[derive(Debug, Parser)]
#[command(name = "lab")]
struct Lab {
    #[command(subcommand)]
    experiment: Experiment,
}

#[derive(Debug, Subcommand)]
enum Experiment {
    /// Run the scheduler and the transaction state machine in a seeded simulation.
    Sim(simulate::Arguments),
    /// Check that the simulation detects each deliberate bug in tests/mutants.
    Mutants(mutants::Arguments),
    /// Kill, freeze and disconnect workers on real Kafka and PostgreSQL servers.
    Faults(faults::Arguments),
    /// Run seeded combinations of handler options, group protocols, backlogs and overlapping faults.
    Soak(faults::soak::Arguments),
    /// Run one worker process of a fault scenario.
    #[command(hide = true)]
    Worker(faults::WorkerArguments),
    #[command(flatten)]
    Benchmark(benchmarks::Experiment),
}

fn main() -> ExitCode {
    match Lab::parse().experiment {
        Experiment::Sim(arguments) => simulate::run(&arguments),
        Experiment::Mutants(arguments) => mutants::run(&arguments),
        Experiment::Faults(arguments) => faults::run(&arguments),
        Experiment::Soak(arguments) => faults::soak::run(&arguments),
        Experiment::Worker(arguments) => faults::work(&arguments),
        Experiment::Benchmark(experiment) => benchmarks::run(&experiment),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_commands_parse() {
        let documents = concat!(
            include_str!("../../../docs/reference/benchmarks.md"),
            include_str!("../../../docs/reference/verification.md"),
            include_str!("../README.md"),
            include_str!("../../../README.md"),
            include_str!("../../../CONTRIBUTING.md")
        );
        let commands = documents.split("--bin lab -- ").skip(1).map(|rest| rest.split('`').next());
        let commands: Vec<_> = commands.flatten().filter(|command| *command != "--help").collect();
        assert!(commands.len() > 5, "{commands:?}");
        for command in commands {
            let words = ["lab"].into_iter().chain(command.split_whitespace());
            Lab::try_parse_from(words).unwrap_or_else(|error| panic!("`{command}`: {error}"));
        }
    }
}
