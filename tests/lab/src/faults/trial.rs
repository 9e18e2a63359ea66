use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;

use super::process::WorkerProcess;
use super::report::{Count, ScenarioReport};
use super::scenario::{Fault, Scenario, Size};
use super::servers::Servers;
use super::testbed::{Setup, Testbed};
use handstamp_sim::random::Random;

/// A running scenario: its counters, and its testbeds' findings so far.
pub struct Trial {
    pub servers: Arc<Servers>,
    scenario: Scenario,
    logs: PathBuf,
    report: Mutex<ScenarioReport>,
    testbeds: Mutex<u64>,
}

impl Trial {
    pub fn new(servers: Arc<Servers>, scenario: Scenario, size: Size) -> Self {
        let counts =
            scenario.quotas.iter().map(|ask| (ask.fault, Count { asked: ask.at(size), ..Count::default() }));
        let faults: BTreeMap<_, _> = counts.collect();
        let report = ScenarioReport {
            id: scenario.id.to_owned(),
            what: scenario.what.to_owned(),
            faults,
            ..ScenarioReport::default()
        };
        let logs = servers.logs.join(scenario.id);
        // Remove the logs of an earlier run.
        let _none = fs::remove_dir_all(&logs);
        Self { servers, scenario, logs, report: Mutex::new(report), testbeds: Mutex::new(0) }
    }

    /// Returns whether the oracle must observe more of these faults. Also returns `false` after twice the requested
    /// number of attempts, so that the scenario fails instead of running indefinitely.
    pub fn wants(&self, fault: Fault) -> bool {
        let report = self.report();
        let count = report.faults.get(&fault).copied().unwrap_or_default();
        count.observed < count.asked && count.injected < 2 * count.asked + 10
    }

    /// Returns whether the oracle has observed enough faults of every kind.
    pub fn has_observed_all(&self) -> bool {
        self.report().faults.values().all(|count| count.observed >= count.asked)
    }

    /// Returns how many faults the oracle must observe.
    pub fn asked(&self, fault: Fault) -> u64 {
        self.report().faults.get(&fault).map_or(0, |count| count.asked)
    }

    /// Counts an injected fault.
    pub fn injected(&self, fault: Fault) {
        self.report().faults.entry(fault).or_default().injected += 1;
    }

    /// Counts an observed fault.
    pub fn observed(&self, fault: Fault) {
        self.report().faults.entry(fault).or_default().observed += 1;
    }

    /// Sets the total number of observed faults.
    pub fn observed_in_all(&self, fault: Fault, times: u64) {
        self.report().faults.entry(fault).or_default().observed = times;
    }

    /// Returns how many records were parked as `crashed` on the closed testbeds.
    pub fn given_up(&self) -> u64 {
        self.report().verdict.given_up
    }

    /// Marks the scenario as failed for this reason, without stopping it.
    pub fn record_violation(&self, reason: impl Into<String>) {
        self.report().blame.push(reason.into());
    }

    /// Returns an independent random number generator.
    pub fn random(&self, purpose: u64) -> Random {
        let scenario = self.scenario.id.bytes().fold(0, |sum, byte| sum * 256 + u64::from(byte));
        Random::new(self.servers.seed ^ (scenario << 32) ^ purpose)
    }

    /// Opens a testbed for this scenario. Several may be open at once.
    pub async fn testbed(&self, setup: Setup) -> Result<Testbed> {
        let number = {
            let mut testbeds = self.testbeds.lock().unwrap_or_else(PoisonError::into_inner);
            *testbeds += 1;
            *testbeds
        };
        let logs = self.logs.join(number.to_string());
        Testbed::open(self.servers.endpoints(), setup, self.random(u64::MAX - number), logs).await
    }

    /// Waits until no member has an abandoned client, which can use a whole CPU core.
    pub async fn check_leaked_clients(&self, members: &[WorkerProcess]) -> Result<()> {
        for member in members {
            if !member.until_clients_closed().await? {
                self.record_violation("an abandoned client is still running");
            }
        }
        Ok(())
    }

    /// Waits until everything on a testbed is processed, and adds its findings to the report.
    pub async fn close(&self, testbed: Testbed, members: Vec<WorkerProcess>) -> Result<()> {
        let journal = Arc::clone(&testbed.journal);
        let findings = testbed.close(members).await?;
        let counts = journal.counts();
        let mut report = self.report();
        report.events += findings.events;
        report.deliveries += counts.deliveries;
        report.duplicates_skipped += counts.duplicates;
        report.redeliveries += counts.redeliveries;
        report.takeovers += counts.takeovers;
        report.verdict += findings.verdict;
        report.idle_transactions += u64::try_from(findings.idle_transactions.len())?;
        report.blame.extend(findings.idle_transactions);
        report.resident_mb = report.resident_mb.max(findings.watched.resident_mb);
        report.recoveries.extend(journal.recoveries());
        report.blame.extend(findings.unclean);
        report.blame.extend(findings.uncopied);
        report.blame.extend(findings.mischarged);
        report.blame.extend(journal.refusals().into_iter().take(3));
        if findings.watched.samples == 0 {
            report.blame.push("committed offsets were never compared with the database".to_owned());
        }
        Ok(())
    }

    /// Returns the report of the finished scenario.
    pub fn finish(&self, took: Duration) -> ScenarioReport {
        let mut report = self.report().clone();
        report.seconds = took.as_secs_f64();
        report.sum_up();
        report.evaluate(self.scenario.expects);
        if report.failed() {
            report.blame.push(format!("the logs of its workers: {}", self.logs.display()));
        } else if !self.servers.keep_logs {
            let _stays = fs::remove_dir_all(&self.logs);
        }
        report
    }

    fn report(&self) -> MutexGuard<'_, ScenarioReport> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
