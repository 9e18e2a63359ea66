use serde::Serialize;

use super::super::chart::{Chart, Group, Panel, median_of, number};
use super::super::output::Table;
use super::super::statistics::median;
use super::trial::Trial;

/// Fixed reference values, kept only for compatibility of the JSON output.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Published {
    pub duplicates: u64,
    pub lost: u64,
}

/// All runs of a variant.
#[derive(Serialize)]
pub struct Summary {
    experiment: &'static str,
    source: String,
    pub variant: &'static str,
    runs: usize,
    /// The total over all runs.
    kills: u64,
    /// Medians of the runs.
    duplicates: u64,
    lost: u64,
    messages_per_second: f64,
    /// The total over all runs.
    duplicates_total: u64,
    lost_total: u64,
    published: Option<Published>,
    trials: Vec<Trial>,
}

impl Summary {
    pub fn of(source: &str, variant: &'static str, published: Option<Published>, trials: Vec<Trial>) -> Self {
        let sum = |what: fn(&Trial) -> u64| trials.iter().map(what).sum();
        let middle = |what: fn(&Trial) -> u64| median(trials.iter().map(what));
        #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
        let rate = |trial: &Trial| trial.counts.events as f64 / trial.seconds;
        Self {
            experiment: "kill",
            source: source.to_owned(),
            variant,
            runs: trials.len(),
            kills: sum(|trial| trial.kills),
            duplicates: middle(|trial| trial.counts.duplicates),
            lost: middle(|trial| trial.counts.lost),
            messages_per_second: median(trials.iter().map(rate)),
            duplicates_total: sum(|trial| trial.counts.duplicates),
            lost_total: sum(|trial| trial.counts.lost),
            published,
            trials,
        }
    }
}

/// Returns a variant's failures: violations by handstamp, and inconclusive runs.
pub fn failure(summary: &Summary, asked: u64) -> Vec<String> {
    let variant = summary.variant;
    let mut failures = Vec::new();
    // On Kafka, b commits its offset so soon that it can survive every kill without a duplicate.
    let control = if summary.source == "kafka" { "a1" } else { "b" };
    if variant == control && summary.duplicates_total == 0 {
        failures.push(format!("{control} has no duplicates, so the run is inconclusive"));
    }
    for Trial { run, kills, counts, recovery, .. } in &summary.trials {
        if recovery.is_some_and(|recovery| recovery.redelivered_after_commit == 0) {
            failures
                .push(format!("{variant}, run {run}: no kill fell between a COMMIT and its acknowledgement"));
        }
        if variant == "c" && (counts.duplicates, counts.lost) != (0, 0) {
            failures.push(format!(
                "{variant}, run {run}: {} applied twice, {} lost",
                counts.duplicates, counts.lost
            ));
        }
        if counts.unknown > 0 {
            failures.push(format!("{variant}, run {run}: {} effects match no event", counts.unknown));
        }
        if *kills < asked {
            failures
                .push(format!("{variant}, run {run}: the messages ran out after {kills} of {asked} kills"));
        }
    }
    failures
}

pub fn table(summaries: &[Summary]) -> Table {
    let mut table =
        Table::with_head(["variant", "duplicates", "lost", "kills", "each run (duplicates/lost)"]);
    for summary in summaries {
        let runs: Vec<_> = summary
            .trials
            .iter()
            .map(|trial| format!("{}/{}", trial.counts.duplicates, trial.counts.lost))
            .collect();
        table.add([
            summary.variant.to_owned(),
            summary.duplicates.to_string(),
            summary.lost.to_string(),
            summary.kills.to_string(),
            runs.join(" "),
        ]);
    }
    table
}

pub fn chart(summaries: &[Summary], source: &str, messages: u64, kills: usize) -> Chart {
    let runs = summaries.iter().map(|summary| summary.runs).max().unwrap_or(0);
    let groups = |value: fn(&Trial) -> u64| {
        summaries
            .iter()
            .map(|summary| Group {
                label: name(summary.variant),
                runs: summary.trials.iter().map(|trial| count(value(trial))).collect(),
            })
            .collect()
    };
    Chart {
        title: format!(
            "A consumer that is killed {kills} times while it credits {} deposits",
            number(count(messages))
        ),
        subtitle: match source {
            "kafka" => "session.timeout.ms = 6 s, 10 ms handler, a kill after 1 to 8 s of work".to_owned(),
            _ => format!("{source}, a kill after a random number of handler calls"),
        },
        legend: median_of(runs),
        panels: vec![
            Panel { title: "credited twice".to_owned(), groups: groups(|trial| trial.counts.duplicates) },
            Panel { title: "lost".to_owned(), groups: groups(|trial| trial.counts.lost) },
        ],
    }
}

fn name(variant: &str) -> Vec<String> {
    let explained: &[&str] = match variant {
        "a1" => &["auto-commit,", "one by one"],
        "a2" => &["auto-commit,", "100 at a time"],
        "b" => &["no inbox, ack", "after COMMIT"],
        _ => &["handstamp"],
    };
    std::iter::once(variant).chain(explained.iter().copied()).map(str::to_owned).collect()
}

#[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
fn count(of: u64) -> f64 {
    of as f64
}

#[cfg(test)]
mod tests {
    use super::super::super::database::Counts;
    use super::super::trial::Recovery;
    use super::*;

    const ASKED: u64 = 20;

    fn failures(variant: &'static str, kills: u64, duplicates: u64, lost: u64) -> usize {
        let counts = Counts { events: 10, duplicates, lost, unknown: 0 };
        let trials = vec![Trial { run: 1, kills, counts, seconds: 1.0, recovery: None }];
        failure(&Summary::of("kafka", variant, None, trials), ASKED).len()
    }

    #[test]
    fn one_duplicate_or_one_loss_of_handstamp_fails_the_experiment() {
        assert_eq!(failures("c", ASKED, 0, 0), 0);
        assert_eq!(failures("c", ASKED, 1, 0), 1);
        assert_eq!(failures("c", ASKED, 0, 1), 1);
    }

    #[test]
    fn a_queue_run_fails_if_its_kills_did_not_need_the_inbox() {
        let fails = |variant, duplicates, redelivered_after_commit| {
            let counts = Counts { events: 10, duplicates, lost: 0, unknown: 0 };
            let recovery = Some(Recovery { redelivered_after_commit, parked: 0 });
            let trials = vec![Trial { run: 1, kills: ASKED, counts, seconds: 1.0, recovery }];
            !failure(&Summary::of("redis", variant, None, trials), ASKED).is_empty()
        };
        assert_eq!([fails("c", 0, 3), fails("c", 0, 0)], [false, true]);
        assert_eq!([fails("b", 3, 3), fails("b", 0, 3)], [false, true]);
    }

    #[test]
    fn baseline_duplicates_and_losses_do_not_fail_the_experiment() {
        assert_eq!(failures("a2", ASKED, 2_881, 63), 0);
    }

    #[test]
    fn a_run_with_fewer_kills_than_asked_for_fails() {
        assert_eq!(failures("b", ASKED - 1, 5, 0), 1);
    }
}
