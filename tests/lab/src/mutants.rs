//! Applies each patch in `tests/mutants` to a scratch copy of the workspace, and checks that the lab catches it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use handstamp_sim::Invariant;
use handstamp_sim::seeds::Search;
use serde::Serialize;
use serde_json::json;

use crate::{guard, services};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// A patch to this file needs a real database. All others patch `crates/flow`.
const GUARD: &str = "crates/inbox/migrations/postgres/0028_partitions.sql";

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

#[derive(Serialize)]
struct MutantResult {
    mutant: String,
    #[serde(flatten)]
    search: Search,
}

/// Fails if a mutant survives, or if the unpatched code has a violation.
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
    let (started, patches) = (Instant::now(), patches(arguments.only.as_deref())?);
    let scratch = tempfile::tempdir()?;
    let copy = "tar -c Cargo.toml Cargo.lock rust-toolchain.toml crates examples macros migrations runtime tests | tar -xm -C \"$0\"";
    output(Command::new("sh").args(["-c", copy]).arg(scratch.path()).current_dir(ROOT))?;
    let clean = simulate(scratch.path(), "", arguments.seeds)?;
    let mut results = Vec::new();
    for (mutant, patch) in patches {
        output(Command::new("git").arg("apply").arg(&patch).current_dir(&scratch))?;
        let search = if fs::read_to_string(&patch)?.contains(GUARD) {
            on_a_database(scratch.path())?
        } else {
            simulate(scratch.path(), &mutant, arguments.seeds)?
        };
        output(Command::new("git").args(["apply", "--reverse"]).arg(&patch).current_dir(&scratch))?;
        eprintln!("{mutant:<26} {}", json!(search));
        results.push(MutantResult { mutant, search });
    }
    let caught = results.iter().filter(|result| result.search.caught_by.is_some()).count();
    let lost: usize = results.iter().map(|result| result.search.lost_seeds.len()).sum();
    let (mutants, seconds) = (results.len(), started.elapsed().as_secs_f64());
    if arguments.json {
        let summary = json!({
            "experiment": "mutants",
            "mutants": mutants,
            "caught": caught,
            "kept_seeds_lost": lost,
            "violations_without": usize::from(clean.caught_by.is_some()),
            "seconds": seconds,
            "results": results,
        });
        println!("{summary}");
    } else {
        println!("{caught} of {mutants} caught, {seconds:.1} s");
    }
    ensure!(clean.caught_by.is_none(), "the unpatched code has a violation: {}", json!(clean));
    ensure!(caught == mutants, "{} mutants survived", mutants - caught);
    ensure!(lost == 0, "{lost} seeds in regressions.txt no longer find their mutant: replace them");
    Ok(())
}

/// Returns the name and file of each selected mutant.
fn patches(only: Option<&str>) -> Result<Vec<(String, PathBuf)>> {
    let mut patches = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join("tests/mutants"))? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        if only.is_none_or(|only| only == name) {
            patches.push((name, path));
        }
    }
    ensure!(!patches.is_empty(), "tests/mutants has no such patch");
    patches.sort();
    Ok(patches)
}

fn simulate(scratch: &Path, mutant: &str, seeds: u64) -> Result<Search> {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| Path::new(ROOT).join("target"), PathBuf::from);
    let mut cargo = Command::new("cargo");
    cargo.args([
        "run",
        "--locked",
        "--package",
        "handstamp-sim",
        "--profile",
        "mutants",
        "--",
        &seeds.to_string(),
        mutant,
    ]);
    cargo
        .env("CARGO_TARGET_DIR", std::path::absolute(target)?)
        .env("CARGO_INCREMENTAL", "1")
        .current_dir(scratch);
    Ok(serde_json::from_slice(&output(&mut cargo)?)?)
}

/// The patched guard must do harm that the real one does not.
fn on_a_database(scratch: &Path) -> Result<Search> {
    services::require()?;
    let moves = |root: &Path| guard::moves_past_what_was_rolled_back(&fs::read_to_string(root.join(GUARD))?);
    let is_caught = !moves(Path::new(ROOT))? && moves(scratch)?;
    Ok(Search { caught_by: is_caught.then_some(Invariant::OffsetsBehind), ..Search::default() })
}

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("failed to start {command:?}"))?;
    ensure!(output.status.success(), "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}
