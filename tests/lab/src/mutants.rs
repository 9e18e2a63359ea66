//! Runs the simulation's mutants, and those that need a real database.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use handstamp_sim::mutants::{self, ROOT};

use crate::{guard, services};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Run only this mutant.
    #[arg(long)]
    only: Option<String>,
    /// How many seeds a mutant may survive, and how many must pass without one.
    #[arg(long, default_value_t = 3_000)]
    seeds: u64,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

/// Fails if a mutant survives or is broken, or if the unpatched code has a violation.
pub fn run(arguments: &Arguments) -> ExitCode {
    run_all(arguments).map_or_else(
        |error| {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn run_all(arguments: &Arguments) -> Result<()> {
    let summary = mutants::run(arguments.only.as_slice(), arguments.seeds, Some(guard_does_harm))?;
    if arguments.json {
        println!("{}", summary.to_json());
    } else {
        println!("{summary}");
    }
    summary.check()
}

/// The patched guard must do harm that the real one does not.
fn guard_does_harm(scratch: &Path) -> Result<bool> {
    services::require()?;
    let moves = guard::moves_past_what_was_rolled_back;
    Ok(!moves(Path::new(ROOT))? && moves(scratch)?)
}
