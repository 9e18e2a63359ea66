use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::Arguments;
use super::report::ScenarioReport;
use super::scenario::Size;
use super::worker::Broken;

/// A file of finished scenarios, so that an interrupted run can resume. A failed scenario stays failed, because
/// rerunning it until it passes would prove nothing.
#[derive(Debug)]
pub struct Results {
    path: PathBuf,
    kept: Kept,
}

#[derive(Debug, Serialize, Deserialize)]
struct Kept {
    origin: Origin,
    rows: BTreeMap<String, ScenarioReport>,
}

#[derive(Deserialize)]
struct Header {
    origin: Origin,
}

/// The build and arguments that results apply to. Results from another origin are ignored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Origin {
    size: Size,
    seed: u64,
    broken: Option<Broken>,
    build: Build,
}

/// Identifies the executable by its size and modification time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Build {
    bytes: u64,
    written: SystemTime,
}

impl Origin {
    /// Returns the origin for this executable and these arguments.
    pub fn of(arguments: &Arguments) -> Result<Self> {
        let program = fs::metadata(std::env::current_exe()?)?;
        let build = Build { bytes: program.len(), written: program.modified()? };
        let Arguments { size, seed, broken, .. } = *arguments;
        Ok(Self { size, seed, broken, build })
    }
}

impl Results {
    /// Returns the default path of the results file.
    pub fn default_path(size: Size) -> PathBuf {
        std::env::temp_dir().join(format!("handstamp-lab-faults-{}.json", size.name()))
    }

    /// Loads the results of an earlier run with the same origin.
    pub fn open(path: &Path, origin: Origin) -> Result<Self> {
        let mut results = Self::fresh(path, origin);
        if let Ok(text) = fs::read(path) {
            let not_ours = || format!("{} is not a results file; --fresh overwrites it", path.display());
            // Another build may have other scenarios, so do not parse its results.
            let Header { origin } = serde_json::from_slice(&text).with_context(not_ours)?;
            if origin == results.kept.origin {
                results.kept = serde_json::from_slice(&text).with_context(not_ours)?;
            }
        }
        for report in results.kept.rows.values_mut() {
            report.from_earlier_run = true;
        }
        Ok(results)
    }

    /// Starts without results.
    pub fn fresh(path: &Path, origin: Origin) -> Self {
        Self { path: path.to_owned(), kept: Kept { origin, rows: BTreeMap::new() } }
    }

    pub fn get(&self, id: &str) -> Option<&ScenarioReport> {
        self.kept.rows.get(id)
    }

    pub fn keep(&mut self, report: ScenarioReport) -> Result<()> {
        self.kept.rows.insert(report.id.clone(), report);
        let half = self.path.with_extension("half");
        fs::write(&half, serde_json::to_vec_pretty(&self.kept)?)?;
        // Replace the file atomically, because the lab may be interrupted too.
        fs::rename(&half, &self.path).with_context(|| format!("writing {}", self.path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin() -> Origin {
        let build = Build { bytes: 1_000, written: SystemTime::UNIX_EPOCH };
        Origin { size: Size::Ci, seed: 1, broken: None, build }
    }

    /// Returns what a run with origin `later` loads after a run with [`origin`] finished one scenario.
    fn found_by(later: Origin) -> Option<ScenarioReport> {
        let folder = tempfile::tempdir().expect("there is room");
        let path = folder.path().join("rows.json");
        let report = ScenarioReport { id: "F1".to_owned(), ..ScenarioReport::default() };
        Results::fresh(&path, origin()).keep(report).expect("the file can be written");
        let results = Results::open(&path, later).expect("the file can be read");
        results.get("F1").cloned()
    }

    #[test]
    fn a_cached_result_is_reused_and_marked() {
        let scenario = found_by(origin()).expect("it was finished");
        assert!(scenario.to_string().contains("(from an earlier run)"), "{scenario}");
    }

    #[test]
    fn a_result_of_another_build_is_not_reused() {
        let written = SystemTime::now();
        assert!(found_by(Origin { build: Build { written, ..origin().build }, ..origin() }).is_none());
    }

    #[test]
    fn a_result_of_another_seed_is_not_reused() {
        assert!(found_by(Origin { seed: 2, ..origin() }).is_none());
    }

    #[test]
    fn a_result_of_another_size_is_not_reused() {
        assert!(found_by(Origin { size: Size::Full, ..origin() }).is_none());
    }

    #[test]
    fn a_result_of_broken_workers_is_not_reused() {
        assert!(found_by(Origin { broken: Some(Broken::EffectsFirst), ..origin() }).is_none());
    }
}
