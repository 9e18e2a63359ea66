//! Applies each patch in `tests/mutants` to a scratch copy of the workspace, and checks that the simulation catches it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fmt, fs};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde_json::json;

use crate::Invariant;
use crate::seeds::Search;

/// The workspace's folder.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
/// A patch in this folder needs a real database. All others patch `crates/flow`.
pub const MIGRATIONS: &str = "crates/inbox/migrations/postgres";

/// Returns whether the guard of a patched workspace does harm that the real one does not.
pub type GuardCheck = fn(&Path) -> Result<bool>;

/// What became of one mutant.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum Verdict {
    Searched(Search),
    /// Its patch does not apply, or the patched code does not build or run.
    Broken {
        error: String,
    },
    Skipped {
        skipped: &'static str,
    },
}

#[derive(Debug, Serialize)]
struct MutantResult {
    mutant: String,
    #[serde(flatten)]
    verdict: Verdict,
}

impl MutantResult {
    fn search(&self) -> Option<&Search> {
        if let Verdict::Searched(search) = &self.verdict { Some(search) } else { None }
    }

    fn problem(&self) -> Option<String> {
        let problem = match &self.verdict {
            Verdict::Broken { error } => format!("is broken: {error}"),
            Verdict::Searched(Search { caught_by: None, seeds, .. }) => format!("survived {seeds} seeds"),
            Verdict::Searched(Search { lost_seeds, .. }) if !lost_seeds.is_empty() => {
                format!("escapes the seeds {lost_seeds:?} in regressions.txt")
            }
            Verdict::Searched(_) | Verdict::Skipped { .. } => return None,
        };
        Some(format!("{} {problem}", self.mutant))
    }
}

/// The results of a run.
#[derive(Debug)]
pub struct Summary {
    /// The search without a patch.
    clean: Search,
    results: Vec<MutantResult>,
    seconds: f64,
}

impl Summary {
    fn caught(&self) -> usize {
        self.results.iter().filter_map(|result| result.search()?.caught_by).count()
    }

    pub fn to_json(&self) -> serde_json::Value {
        let searches = self.results.iter().filter_map(MutantResult::search);
        json!({
            "experiment": "mutants",
            "mutants": self.results.len(),
            "caught": self.caught(),
            "kept_seeds_lost": searches.map(|search| search.lost_seeds.len()).sum::<usize>(),
            "violations_without": usize::from(self.clean.caught_by.is_some()),
            "seconds": self.seconds,
            "results": self.results,
        })
    }

    /// # Errors
    ///
    /// Names each mutant that is broken, has survived or escapes its regression seed, and any violation without a patch.
    pub fn check(&self) -> Result<()> {
        let clean = self.clean.first_seed.map(|seed| format!("the unpatched code fails seed {seed}"));
        let problems: Vec<_> = self.results.iter().filter_map(MutantResult::problem).chain(clean).collect();
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let skipped = self.results.iter().filter(|result| matches!(result.verdict, Verdict::Skipped { .. }));
        let (caught, mutants, seconds) = (self.caught(), self.results.len(), self.seconds);
        write!(f, "{caught} of {mutants} caught, {} skipped, {seconds:.1} s", skipped.count())
    }
}

/// Runs the named mutants, or all if there is no name, and prints a line for each. A mutant may survive `seeds` seeds, and
/// as many must pass without a patch. Without `guard`, it skips the mutants that need a database.
///
/// # Errors
///
/// Fails if a name has no patch, or if the unpatched code cannot be copied or built. [`Summary::check`] judges the mutants.
pub fn run(names: &[String], seeds: u64, guard: Option<GuardCheck>) -> Result<Summary> {
    let (started, patches) = (Instant::now(), patches(names)?);
    let scratch = tempfile::tempdir()?;
    let scratch = scratch.path();
    let copy = "tar -c Cargo.toml Cargo.lock rust-toolchain.toml crates examples macros migrations runtime tests | tar -xm -C \"$0\"";
    output(Command::new("sh").args(["-c", copy]).arg(scratch).current_dir(ROOT))?;
    let clean = simulate(scratch, "", seeds)?;
    let mut results = Vec::new();
    for (mutant, patch) in patches {
        let verdict = with_patch(scratch, &patch, || {
            Ok(match (fs::read_to_string(&patch)?.contains(MIGRATIONS), guard) {
                (false, _) => Verdict::Searched(simulate(scratch, &mutant, seeds)?),
                (true, Some(does_harm)) => {
                    let caught_by = does_harm(scratch)?.then_some(Invariant::OffsetsBehind);
                    Verdict::Searched(Search { caught_by, ..Search::default() })
                }
                (true, None) => Verdict::Skipped { skipped: "it needs PostgreSQL: run `lab mutants`" },
            })
        })?;
        eprintln!("{mutant:<26} {}", json!(verdict));
        results.push(MutantResult { mutant, verdict });
    }
    Ok(Summary { clean, results, seconds: started.elapsed().as_secs_f64() })
}

/// Returns the name and file of each selected mutant.
fn patches(names: &[String]) -> Result<Vec<(String, PathBuf)>> {
    let mut patches = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join("tests/mutants"))? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        if names.is_empty() || names.contains(&name) {
            patches.push((name, path));
        }
    }
    for name in names {
        ensure!(patches.iter().any(|(mutant, _)| mutant == name), "tests/mutants has no patch `{name}`");
    }
    patches.sort();
    Ok(patches)
}

/// Judges a patched copy, and restores it. Fails only if it cannot be restored, which would spoil the other mutants.
fn with_patch(scratch: &Path, patch: &Path, judge: impl FnOnce() -> Result<Verdict>) -> Result<Verdict> {
    let apply =
        |flags: &[&str]| output(Command::new("git").arg("apply").args(flags).arg(patch).current_dir(scratch));
    let broken = |error| Verdict::Broken { error: format!("{error:#}") };
    if let Err(error) = apply(&[]) {
        return Ok(broken(error));
    }
    let verdict = judge().unwrap_or_else(broken);
    apply(&["--reverse"])?;
    Ok(verdict)
}

fn simulate(scratch: &Path, mutant: &str, seeds: u64) -> Result<Search> {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| Path::new(ROOT).join("target"), PathBuf::from);
    let mut cargo = Command::new("cargo");
    cargo
        .args(["run", "--quiet", "--locked", "--package", "handstamp-sim", "--profile", "mutants", "--"])
        .args(["search", &seeds.to_string(), mutant])
        .env("CARGO_TARGET_DIR", std::path::absolute(target)?)
        .env("CARGO_INCREMENTAL", "1")
        .current_dir(scratch);
    Ok(serde_json::from_slice(&output(&mut cargo)?)?)
}

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("failed to start {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn a_broken_mutant_is_reported_and_leaves_the_copy_clean() {
        let scratch = tempfile::tempdir().unwrap();
        let (file, patch) = (scratch.path().join("code"), scratch.path().join("patch"));
        fs::write(&patch, "--- a/code\n+++ b/code\n@@ -1 +1 @@\n-right\n+wrong\n").unwrap();
        for (code, expected) in [("moved\n", "git failed"), ("right\n", "cannot build wrong")] {
            fs::write(&file, code).unwrap();
            let build = || bail!("cannot build {}", fs::read_to_string(&file)?);
            let verdict = with_patch(scratch.path(), &patch, build).unwrap();
            let results = vec![MutantResult { mutant: "stale".into(), verdict }];
            let error = Summary { clean: Search::default(), results, seconds: 0.0 }.check().unwrap_err();
            assert!(error.to_string().starts_with(&format!("stale is broken: {expected}")), "{error}");
            assert_eq!(fs::read_to_string(&file).unwrap(), code);
        }
    }
}
