//! The `handstamp` command-line interface.
//!
//! It exits with 0 on success, 1 on failure and 2 on a usage error. Errors go to standard error.

mod amounts;
#[cfg_attr(not(feature = "kafka"), path = "no_brokers.rs")]
mod brokers;
mod checks;
mod completions;
mod console;
mod consumer_state;
mod consumers;
mod database;
mod details;
mod dlq;
mod doctor;
mod error;
mod find;
mod job_by_id;
mod jobs;
mod keys;
mod logs;
mod migrate;
mod outbox;
mod output;
mod printable;
mod progress;
mod prune;
#[cfg(feature = "kafka")]
mod publish;
mod queues;
#[cfg(feature = "kafka")]
mod reapply;
#[cfg(feature = "kafka")]
mod relay;
mod stats;
mod status;
mod tenants;
mod timers;
mod utc;
mod window;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use self::database::Database;
use self::error::CliError;

/// Inspect and manage handstamp consumers, offsets, dead letters, jobs, timers and the outbox
#[derive(Debug, Parser)]
#[command(name = "handstamp", version, disable_help_subcommand = true)]
struct Arguments {
    /// Database URL (postgres: or sqlite:)
    #[arg(long, env = "DATABASE_URL", hide_env_values = true, value_name = "URL", global = true)]
    database: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Migrate(migrate::Migrate),
    #[command(subcommand)]
    Consumers(consumers::Consumers),
    #[command(subcommand)]
    Progress(progress::Progress),
    #[command(subcommand)]
    Dlq(dlq::Dlq),
    #[command(subcommand)]
    Outbox(outbox::Outbox),
    #[command(subcommand)]
    Jobs(jobs::Jobs),
    #[command(subcommand)]
    Timers(timers::Timers),
    Tenants(tenants::Tenants),
    Prune(prune::Prune),
    #[cfg(feature = "kafka")]
    Relay(relay::Relay),
    Doctor(doctor::Doctor),
    Find(find::Find),
    Seen(keys::Seen),
    Forget(keys::Forget),
    #[cfg(feature = "kafka")]
    Reapply(reapply::Reapply),
    EraseResults(keys::EraseResults),
    SetVersion(keys::SetVersionArgs),
    Stats(stats::Stats),
    Console(console::Console),
    Window(window::Window),
    #[cfg(feature = "kafka")]
    Publish(publish::Publish),
    Completions(completions::Completions),
}

impl Arguments {
    async fn run(self) -> Result<(), CliError> {
        // Shell startup files generate completions, whatever `DATABASE_URL` holds.
        let url = self.database.filter(|_| !matches!(self.command, Command::Completions(_)));
        let database = url.as_deref().map(Database::parse).transpose()?;
        match self.command {
            Command::Migrate(migrate) => migrate.run(database).await,
            Command::Consumers(consumers) => consumers.run(database::required(database)?).await,
            Command::Progress(progress) => progress.run(database::required(database)?).await,
            Command::Dlq(dlq) => dlq.run(database::required(database)?).await,
            Command::Outbox(outbox) => outbox.run(database::required(database)?).await,
            Command::Jobs(jobs) => jobs.run(database::required(database)?).await,
            Command::Timers(timers) => timers.run(database::required(database)?).await,
            Command::Tenants(tenants) => database::required(database)?.run(tenants).await,
            Command::Prune(prune) => database::required(database)?.run(prune).await,
            #[cfg(feature = "kafka")]
            Command::Relay(relay) => database::required(database)?.run(relay).await,
            Command::Doctor(doctor) => database::required(database)?.run(doctor).await,
            Command::Find(find) => database::required(database)?.run(find).await,
            Command::Seen(seen) => database::required(database)?.run(seen).await,
            Command::Forget(forget) => database::required(database)?.run(forget).await,
            #[cfg(feature = "kafka")]
            Command::Reapply(reapply) => database::required(database)?.run(reapply).await,
            Command::EraseResults(erase) => database::required(database)?.run(erase).await,
            Command::SetVersion(set) => database::required(database)?.run(set).await,
            Command::Stats(stats) => database::required(database)?.run(stats).await,
            Command::Console(console) => database::required(database)?.run(console).await,
            Command::Window(window) => window.run(),
            #[cfg(feature = "kafka")]
            Command::Publish(publish) => publish.run().await,
            Command::Completions(completions) => completions.run(Self::command()),
        }
    }
}

/// Runs the CLI with the arguments of this process.
pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let done = match runtime {
        Ok(runtime) => runtime.block_on(arguments.run()),
        Err(error) => Err(CliError::failed(format!("cannot start: {error}"))),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("handstamp: {}", printable::printable(error.to_string().as_bytes()));
            error.exit_code()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_argument_definitions_are_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_command_has_a_json_flag() {
        fn check(command: &clap::Command) {
            let answers = command.get_arguments().any(|argument| argument.get_long() == Some("json"));
            let exempt = ["console", "completions"].contains(&command.get_name());
            assert!(answers || command.has_subcommands() || exempt, "{command}");
            command.get_subcommands().for_each(check);
        }
        check(&Arguments::command());
    }
}
