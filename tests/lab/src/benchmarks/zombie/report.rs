use serde::Serialize;

use super::super::chart::{Chart, Group, Panel};
use super::super::output::Table;
use super::trial::Trial;

/// Fixed reference values, kept only for compatibility of the JSON output.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Published {
    pub evictions: u64,
    pub duplicates: u64,
}

/// The totals of a variant's runs.
#[derive(Serialize)]
pub struct Summary {
    experiment: &'static str,
    pub variant: &'static str,
    runs: usize,
    kills: u64,
    stalls: u64,
    evictions: u64,
    duplicates: u64,
    lost: u64,
    #[serde(skip)]
    evicted: bool,
    published: Option<Published>,
    trials: Vec<Trial>,
}

impl Summary {
    pub fn of(
        variant: &'static str,
        evicted: bool,
        published: Option<Published>,
        trials: Vec<Trial>,
    ) -> Self {
        let sum = |what: fn(&Trial) -> u64| trials.iter().map(what).sum();
        Self {
            experiment: "zombie",
            variant,
            runs: trials.len(),
            kills: 0,
            stalls: sum(|trial| trial.stalls),
            evictions: sum(|trial| trial.evictions),
            duplicates: sum(|trial| trial.counts.duplicates),
            lost: sum(|trial| trial.counts.lost),
            evicted,
            published,
            trials,
        }
    }
}

/// Returns a variant's failures: violations by handstamp, and inconclusive runs.
pub fn failure(summary: &Summary) -> Vec<String> {
    let variant = summary.variant;
    let mut failures = Vec::new();
    if variant == "b" && summary.duplicates == 0 {
        failures.push("b has no duplicates, so the run is inconclusive".to_owned());
    }
    for Trial { run, stalls, evictions, counts, .. } in &summary.trials {
        let mut fail = |what: String| failures.push(format!("{variant}, run {run}: {what}"));
        if variant != "b" && (counts.duplicates, counts.lost) != (0, 0) {
            fail(format!("{} applied twice, {} lost", counts.duplicates, counts.lost));
        }
        if counts.unknown > 0 {
            fail(format!("{} effects match no event", counts.unknown));
        }
        if *stalls == 0 {
            fail("no message stalled".to_owned());
        }
        if summary.evicted && evictions < stalls {
            fail(format!("{stalls} stalls caused only {evictions} evictions"));
        }
        if !summary.evicted && *evictions > 0 {
            fail(format!("stalled handlers caused {evictions} evictions"));
        }
    }
    failures
}

pub fn table(summaries: &[Summary]) -> Table {
    let mut table = Table::with_head([
        "variant",
        "stalls",
        "evictions",
        "duplicates",
        "lost",
        "each run (evictions/duplicates/lost)",
    ]);
    for summary in summaries {
        let runs: Vec<_> = summary
            .trials
            .iter()
            .map(|Trial { evictions, counts, .. }| {
                format!("{evictions}/{}/{}", counts.duplicates, counts.lost)
            })
            .collect();
        table.add([
            summary.variant.to_owned(),
            summary.stalls.to_string(),
            summary.evictions.to_string(),
            summary.duplicates.to_string(),
            summary.lost.to_string(),
            runs.join(" "),
        ]);
    }
    table
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
pub fn chart(summaries: &[Summary], stall_every: u64) -> Chart {
    let runs = summaries.iter().map(|summary| summary.runs).max().unwrap_or(0);
    let groups = |value: fn(&Summary) -> u64| {
        let group =
            |summary: &Summary| Group { label: name(summary.variant), runs: vec![value(summary) as f64] };
        summaries.iter().map(group).collect()
    };
    Chart {
        title: format!("Three consumers; one message in {stall_every} stalls for 12 s"),
        subtitle: "max.poll.interval.ms = 10 s".to_owned(),
        legend: format!("total of {runs} runs"),
        panels: vec![
            Panel { title: "evictions".to_owned(), groups: groups(|summary| summary.evictions) },
            Panel { title: "credited twice".to_owned(), groups: groups(|summary| summary.duplicates) },
        ],
    }
}

fn name(variant: &str) -> Vec<String> {
    let explained: &[&str] = match variant {
        "b" => &["no inbox, ack", "after COMMIT"],
        "c" => &["handstamp,", "polling stalls", "as well"],
        _ => &["handstamp,", "handler stalls"],
    };
    std::iter::once(variant).chain(explained.iter().copied()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::super::super::database::Counts;
    use super::*;

    fn failures(variant: &'static str, evicted: bool, evictions: u64, duplicates: u64) -> usize {
        let counts = Counts { events: 10, duplicates, lost: 0, unknown: 0 };
        let trials = vec![Trial { run: 1, stalls: 10, evictions, counts, seconds: 1.0 }];
        failure(&Summary::of(variant, evicted, None, trials)).len()
    }

    #[test]
    fn one_duplicate_of_handstamp_fails_the_experiment() {
        assert_eq!(failures("c", true, 10, 0), 0);
        assert_eq!(failures("c", true, 10, 1), 1);
    }

    #[test]
    fn stalls_without_evictions_are_inconclusive() {
        assert_eq!(failures("b", true, 9, 9), 1);
    }

    #[test]
    fn a_stalled_handler_that_gets_its_process_evicted_fails_the_experiment() {
        assert_eq!(failures("c_handler", false, 1, 0), 1);
    }
}
