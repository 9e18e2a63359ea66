//! Runs the simulation and checks the mutants, without building the lab.
//!
//! `mutants` rebuilds this binary for each patch, and runs `search`, which prints a [`Search`] as JSON.

use anyhow::{Result, bail};
use handstamp_sim::mutants;
use handstamp_sim::seeds::{Search, run_all};

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match &arguments[..] {
        [command, seeds] if command == "run" => {
            let (report, violations) = run_all(seeds.parse()?);
            println!("{}", serde_json::to_string(&report)?);
            let Some(first) = violations.first() else { return Ok(()) };
            bail!("{first}; replay: cargo run --profile simulation --bin lab -- sim --seed {}", first.seed)
        }
        [command, seeds, names @ ..] if command == "mutants" => {
            let summary = mutants::run(names, seeds.parse()?, None)?;
            println!("{summary}");
            summary.check()
        }
        [command, seeds, name @ ..] if command == "search" && name.len() <= 1 => {
            let search = Search::run(seeds.parse()?, name.first().map_or("", String::as_str));
            println!("{}", serde_json::to_string(&search)?);
            Ok(())
        }
        _ => bail!("usage: handstamp-sim run SEEDS | mutants SEEDS [MUTANT...] | search SEEDS [MUTANT]"),
    }
}
