//! Runs many seeds on all cores.

use std::collections::BTreeSet;
use std::num::NonZero;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;

use serde::{Deserialize, Serialize};

use crate::{Invariant, Report, Violation};

/// The result of looking for a mutant's first violation.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Search {
    pub caught_by: Option<Invariant>,
    pub first_seed: Option<u64>,
    /// How many seeds ran.
    pub seeds: u64,
    /// The mutant's regression seeds that no longer find it.
    pub lost_seeds: Vec<u64>,
}

impl Search {
    /// Runs the mutant's regression seeds and, if they find nothing, the seeds below `seeds`.
    pub fn run(seeds: u64, mutant: &str) -> Self {
        let (mut found, mut lost_seeds) = (None, Vec::new());
        for (seed, _) in crate::regressions().filter(|(_, name)| *name == mutant) {
            match crate::run(seed, false).1 {
                Some(violation) => found = Some((violation, 1)),
                None => lost_seeds.push(seed),
            }
        }
        match found.or_else(|| first_violation(seeds)) {
            Some((Violation { invariant, seed, .. }, seeds)) => {
                Self { caught_by: Some(invariant), first_seed: Some(seed), seeds, lost_seeds }
            }
            None => Self { seeds, lost_seeds, ..Self::default() },
        }
    }
}

/// Runs the regression seeds, then the remaining seeds below `seeds`.
pub fn run_all(seeds: u64) -> (Report, Vec<Violation>) {
    if !cfg!(debug_assertions) {
        eprintln!("warning: this build skips the assertions in handstamp-flow; use `--profile simulation`");
    }
    let kept: BTreeSet<u64> = crate::regressions().map(|(seed, _)| seed).collect();
    let others = (0..seeds).filter(|seed| !kept.contains(seed));
    let queue: Vec<_> = kept.iter().copied().chain(others).collect();
    let next = AtomicUsize::new(0);
    let results = on_all_cores(|| {
        let mut report = Report::default();
        let mut violations = Vec::new();
        while let Some(&seed) = queue.get(next.fetch_add(1, Ordering::Relaxed)) {
            let (one, violation) = crate::run(seed, false);
            report += one;
            violations.extend(violation);
        }
        (report, violations)
    });
    let mut report = Report::default();
    let mut violations = Vec::new();
    for (part, found) in results {
        report += part;
        violations.extend(found);
    }
    violations.sort_by_key(|violation| violation.seed);
    (report, violations)
}

/// Returns the violation with the lowest seed below `seeds`, and how many seeds were needed to find it.
pub fn first_violation(seeds: u64) -> Option<(Violation, u64)> {
    let next = AtomicU64::new(0);
    let lowest = AtomicU64::new(seeds);
    let found = on_all_cores(|| {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= lowest.load(Ordering::Relaxed) {
                return None;
            }
            if let (_, Some(violation)) = crate::run(seed, false) {
                lowest.fetch_min(seed, Ordering::Relaxed);
                return Some(violation);
            }
        }
    });
    let first = found.into_iter().flatten().min_by_key(|violation| violation.seed)?;
    Some((first, next.load(Ordering::Relaxed)))
}

fn on_all_cores<T: Send>(work: impl Fn() -> T + Sync) -> Vec<T> {
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(&work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("the simulation does not panic")).collect()
    })
}
