use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use handstamp_flow::MAX_CRASHES;
use serde::{Deserialize, Serialize};

use super::oracle::Verdict;
use super::scenario::{Expects, Fault};

/// More than this is a leak: a worker at rest has about 25 MB.
const RESIDENT_LIMIT_MB: u64 = 300;

/// The result of one scenario.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ScenarioReport {
    pub id: String,
    pub what: String,
    pub faults: BTreeMap<Fault, Count>,
    pub events: u64,
    pub deliveries: u64,
    pub duplicates_skipped: u64,
    pub redeliveries: u64,
    pub takeovers: u64,
    #[serde(flatten)]
    pub verdict: Verdict,
    pub idle_transactions: u64,
    pub resident_mb: u64,
    pub recovery_p50_ms: u64,
    pub recovery_p99_ms: u64,
    pub recovery_max_ms: u64,
    pub seconds: f64,
    /// Whether the result comes from an earlier run.
    pub from_earlier_run: bool,
    /// Why it failed; empty if it did not.
    pub blame: Vec<String>,
    #[serde(skip)]
    pub recoveries: Vec<Duration>,
}

/// How often a fault was requested, injected and observed.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Count {
    pub asked: u64,
    pub injected: u64,
    pub observed: u64,
}

/// The results of all scenarios.
#[derive(Debug, Serialize)]
pub struct Summary {
    experiment: &'static str,
    size: &'static str,
    /// The number of observed faults by kind.
    #[serde(flatten)]
    observed: BTreeMap<Fault, u64>,
    /// COMMITs whose outcome the worker could not know.
    unknown_commits: u64,
    events: u64,
    deliveries: u64,
    duplicates_skipped: u64,
    takeovers: u64,
    #[serde(flatten)]
    verdict: Verdict,
    failed_rows: Vec<String>,
    seconds: f64,
    rows: Vec<ScenarioReport>,
}

impl ScenarioReport {
    pub fn failed(&self) -> bool {
        !self.blame.is_empty()
    }

    /// Adds the reasons for failure: violations, and faults that occurred too rarely to be conclusive.
    pub fn evaluate(&mut self, expects: Expects) {
        let injected: u64 = self.faults.values().map(|count| count.injected).sum();
        let mut reasons = Vec::new();
        for (fault, count) in &self.faults {
            if count.observed < count.asked {
                reasons.push(format!("{fault:?}: {} of {} observed", count.observed, count.asked));
            }
        }
        for (wrong, reason) in [
            (self.deliveries == 0, "nothing was delivered"),
            (expects.duplicates && self.redeliveries == 0, "no record was redelivered"),
            (expects.takeovers && self.takeovers == 0, "no partition was taken over"),
            (
                expects.no_redelivery && self.redeliveries > 0,
                "records were redelivered after a graceful shutdown",
            ),
            (self.idle_transactions > 0, "transactions were left open"),
            (self.resident_mb > RESIDENT_LIMIT_MB, "a worker exceeded the memory limit"),
            (self.verdict.violations() > 0, "the oracle found a violation"),
            (
                self.verdict.given_up * u64::from(MAX_CRASHES) > injected,
                "more records were parked as `crashed` than the kills explain",
            ),
        ] {
            if wrong {
                reasons.push(reason.to_owned());
            }
        }
        reasons.append(&mut self.verdict.examples);
        self.blame.splice(0..0, reasons);
    }

    fn recovery(&self) -> String {
        match self.recovery_max_ms {
            0 => "not measured".to_owned(),
            worst => format!("at worst {:.1} s", Duration::from_millis(worst).as_secs_f64()),
        }
    }

    /// Summarises recoveries.
    pub fn sum_up(&mut self) {
        self.recoveries.sort();
        let at = |percent: usize| {
            let index = (self.recoveries.len() * percent / 100).min(self.recoveries.len().saturating_sub(1));
            self.recoveries
                .get(index)
                .map_or(0, |duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
        };
        (self.recovery_p50_ms, self.recovery_p99_ms, self.recovery_max_ms) = (at(50), at(99), at(100));
    }
}

impl Summary {
    pub fn new(size: &'static str, rows: Vec<ScenarioReport>) -> Self {
        let sum = |figure: fn(&ScenarioReport) -> u64| rows.iter().map(figure).sum();
        let mut observed: BTreeMap<Fault, u64> = BTreeMap::new();
        for (fault, count) in rows.iter().flat_map(|scenario| &scenario.faults) {
            *observed.entry(*fault).or_default() += count.observed;
        }
        let mut verdict = Verdict::default();
        for scenario in &rows {
            verdict += scenario.verdict.clone();
        }
        let unknown = [Fault::CommitsDoneUnheard, Fault::CommitsUndone];
        Self {
            experiment: "faults",
            size,
            unknown_commits: unknown.iter().filter_map(|fault| observed.get(fault)).sum(),
            observed,
            events: sum(|scenario| scenario.events),
            deliveries: sum(|scenario| scenario.deliveries),
            duplicates_skipped: sum(|scenario| scenario.duplicates_skipped),
            takeovers: sum(|scenario| scenario.takeovers),
            verdict,
            failed_rows: rows
                .iter()
                .filter(|scenario| scenario.failed())
                .map(|scenario| scenario.id.clone())
                .collect(),
            seconds: rows.iter().map(|scenario| scenario.seconds).sum(),
            rows,
        }
    }

    /// Returns each failed scenario with its first reason.
    pub fn reasons(&self) -> impl Iterator<Item = (&str, &str)> {
        self.rows.iter().filter_map(|scenario| Some((&*scenario.id, &**scenario.blame.first()?)))
    }

    pub fn failed(&self) -> bool {
        !self.failed_rows.is_empty()
    }
}

impl fmt::Display for ScenarioReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = |figure: fn(&Count) -> u64| {
            let figures: Vec<_> = self.faults.values().map(|count| figure(count).to_string()).collect();
            figures.join("+")
        };
        write!(
            f,
            "{:4} {:46} asked {}, injected {}, observed {}; deliveries {}, duplicates skipped {}, takeovers {}; \
             {}; recovery {}; {:.0} s: {}{}",
            self.id,
            self.what,
            counts(|count| count.asked),
            counts(|count| count.injected),
            counts(|count| count.observed),
            self.deliveries,
            self.duplicates_skipped,
            self.takeovers,
            self.verdict,
            self.recovery(),
            self.seconds,
            if self.failed() { "FAILED" } else { "ok" },
            if self.from_earlier_run { " (from an earlier run)" } else { "" },
        )?;
        for reason in &self.blame {
            write!(f, "\n       {reason}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let observed: Vec<_> =
            self.observed.iter().map(|(fault, times)| format!("{fault:?} {times}")).collect();
        writeln!(f, "{}", observed.join(", "))?;
        write!(
            f,
            "{}; {} of {} scenarios failed; {:.0} s",
            self.verdict,
            self.failed_rows.len(),
            self.rows.len(),
            self.seconds,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a passing report with ten requested and observed kills.
    fn good() -> ScenarioReport {
        let faults = BTreeMap::from([(Fault::Kills, Count { asked: 10, injected: 12, observed: 10 })]);
        ScenarioReport { faults, deliveries: 100, redeliveries: 5, takeovers: 1, ..ScenarioReport::default() }
    }

    fn fails(change: impl FnOnce(&mut ScenarioReport)) -> bool {
        fails_where(Expects { duplicates: true, takeovers: true, no_redelivery: false }, change)
    }

    fn fails_where(expects: Expects, change: impl FnOnce(&mut ScenarioReport)) -> bool {
        let mut report = good();
        change(&mut report);
        report.evaluate(expects);
        report.failed()
    }

    #[test]
    fn a_scenario_with_all_faults_and_no_violation_passes() {
        assert!(!fails(|_| {}));
    }

    #[test]
    fn a_scenario_with_too_few_faults_fails() {
        assert!(fails(|report| {
            report.faults.insert(Fault::Kills, Count { asked: 10, injected: 12, observed: 9 });
        }));
    }

    #[test]
    fn produced_duplicates_do_not_count_as_redeliveries() {
        assert!(fails(|report| (report.redeliveries, report.duplicates_skipped) = (0, 5)));
    }

    #[test]
    fn a_scenario_without_its_takeover_fails() {
        assert!(fails(|report| report.takeovers = 0));
    }

    #[test]
    fn redelivery_after_a_graceful_shutdown_fails_the_scenario() {
        let clean = Expects { no_redelivery: true, ..Expects::default() };
        assert!(!fails_where(clean, |report| report.redeliveries = 0));
        assert!(fails_where(clean, |report| report.redeliveries = 1));
    }

    #[test]
    fn a_violation_fails_the_scenario() {
        assert!(fails(|report| report.verdict.lost = 1));
    }
}
