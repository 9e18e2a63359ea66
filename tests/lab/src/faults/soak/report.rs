//! Results of one seed and of a whole soak test.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::plan::Plan;
use crate::faults::journal::Journal;
use crate::faults::oracle::{LeftParked, Relayed};
use crate::faults::testbed::Findings;

/// How many violations of one kind a report describes.
const EXAMPLES: usize = 3;

/// Violation counts. Records that a stuck worker never reached also count as lost.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct Violations {
    /// Events without their effect, and writes that a trigger dropped.
    pub lost: u64,
    pub twice: u64,
    pub out_of_order: u64,
    /// Updates that a load-change-save handler lost, because two calls of one ordering unit overlapped.
    pub overlapped: u64,
    /// Message keys in which an older event overwrote a newer one.
    pub stale: u64,
    /// Blocked message keys whose backlog did not drain while their events kept arriving.
    pub unrecovered: u64,
    pub stuck: u64,
    /// Valid events that the workers did not recover from the dead letters in time.
    pub left_parked: u64,
    /// Partitions, per consumer, in which records waited or were only parked for over a minute under a ready worker.
    pub false_ready: u64,
    /// Message keys whose outbox events landed in more than one partition.
    pub split_keys: u64,
    /// Requests with a final reply other than that of the call that committed.
    pub unequal_replies: u64,
    /// Timers that reached their handler before their due time, by the database's clock.
    pub fired_early: u64,
    /// Timers that fired although they were cancelled or replaced in time.
    pub fired_cancelled: u64,
    /// The oracle's remaining checks, such as wrong dead letters and offsets committed early.
    #[serde(rename = "other_violations")]
    pub other: u64,
}

/// The plan and the result of one seed.
#[derive(Debug, Serialize)]
pub struct SeedReport<P = Plan> {
    seed: u64,
    #[serde(flatten)]
    plan: P,
    #[serde(flatten)]
    pub violations: Violations,
    pub events: u64,
    pub jobs: usize,
    pub webhooks: usize,
    pub requests: usize,
    pub timers: usize,
    pub timers_cancelled: usize,
    pub timers_replaced: usize,
    /// The periods of a schedule that ran.
    pub periods: usize,
    /// Distinct outbox events in Kafka.
    pub relayed: usize,
    /// The greatest age that the long snapshot reached.
    pub snapshot_seconds: u64,
    pub redeliveries: u64,
    pub faults_hit: usize,
    /// Stalls that the surviving workers logged before the faults ended. These are not violations.
    pub stalls_during_faults: usize,
    pub recovery_seconds: u64,
    pub seconds: u64,
    pub failures: Vec<String>,
    /// The folder of the worker logs, if they were kept.
    pub logs: Option<PathBuf>,
}

/// Totals over all seeds.
#[derive(Debug, Serialize)]
pub struct SoakSummary<P> {
    experiment: &'static str,
    #[serde(flatten)]
    violations: Violations,
    events: u64,
    seconds: u64,
    failed_seeds: Vec<u64>,
    seeds: Vec<SeedReport<P>>,
}

impl<P> SeedReport<P> {
    pub fn new(seed: u64, plan: P) -> Self {
        Self {
            seed,
            plan,
            violations: Violations::default(),
            events: 0,
            jobs: 0,
            webhooks: 0,
            requests: 0,
            timers: 0,
            timers_cancelled: 0,
            timers_replaced: 0,
            periods: 0,
            relayed: 0,
            snapshot_seconds: 0,
            redeliveries: 0,
            faults_hit: 0,
            stalls_during_faults: 0,
            recovery_seconds: 0,
            seconds: 0,
            failures: Vec::new(),
            logs: None,
        }
    }

    pub fn failed(&self) -> bool {
        self.violations != Violations::default() || !self.failures.is_empty()
    }

    pub fn record_left_parked(&mut self, LeftParked(parked): LeftParked) {
        self.violations.left_parked = u64::try_from(parked.len()).expect("counts fit");
        self.failures.extend(parked.into_values().take(EXAMPLES));
    }

    /// `None` means that readiness was never checked.
    pub fn record_false_ready(&mut self, violations: Option<Vec<String>>) {
        let Some(violations) = violations else {
            return self.failures.push("no worker was ever seen to be ready".to_owned());
        };
        self.violations.false_ready += u64::try_from(violations.len()).expect("counts fit");
        self.failures.extend(violations.into_iter().take(EXAMPLES));
    }

    pub fn record_overlapped(&mut self, lost: u64) {
        self.violations.overlapped = lost;
        self.failures.extend((lost > 0).then(|| format!("overlapping calls lost {lost} updates")));
    }

    pub fn record_stale(&mut self, keys: Vec<String>) {
        self.violations.stale = u64::try_from(keys.len()).expect("counts fit");
        self.failures.extend(keys.into_iter().take(EXAMPLES));
    }

    pub fn record_unrecovered(&mut self, key: Option<String>) {
        self.violations.unrecovered = u64::from(key.is_some());
        self.failures.extend(key);
    }

    pub fn record_lost_writes(&mut self, lost: u64) {
        self.violations.lost += lost;
        self.failures
            .extend((lost > 0).then(|| format!("a trigger swallowed errors and lost {lost} writes")));
    }

    pub fn record_relayed(&mut self, Relayed { events, missing, split_keys }: Relayed) {
        self.relayed = events;
        self.violations.lost += u64::try_from(missing).expect("counts fit");
        self.failures.extend((missing > 0).then(|| format!("{missing} outbox events never reached Kafka")));
        self.violations.split_keys = u64::try_from(split_keys.len()).expect("counts fit");
        self.failures.extend(split_keys.into_iter().take(EXAMPLES));
    }

    pub fn record_snapshot(&mut self, held: Duration) {
        self.snapshot_seconds = held.as_secs();
        self.failures.extend(held.is_zero().then(|| "the long snapshot was never taken".to_owned()));
    }

    /// Adds the result of the audit.
    pub fn record(&mut self, findings: Findings, journal: &Journal) {
        let Findings { verdict, watched, unclean, idle_transactions, uncopied, mischarged, events } =
            findings;
        let (lost, twice, out_of_order, stuck) =
            (verdict.lost, verdict.applied_twice, verdict.out_of_order, verdict.stuck);
        let other = verdict.violations() - lost - twice - out_of_order - stuck;
        let lost = self.violations.lost + lost;
        self.violations = Violations { lost, twice, out_of_order, stuck, other, ..self.violations };
        self.events = events;
        self.redeliveries = journal.counts().redeliveries;
        // The audit lists a stall last, and it explains the other examples.
        self.failures.extend(verdict.examples.into_iter().rev());
        self.failures.extend([unclean, idle_transactions, mischarged].into_iter().flatten().chain(uncopied));
        self.failures.extend(journal.refusals().into_iter().take(EXAMPLES));
        self.failures.extend(journal.false_alarm().map(|warning| format!("false alarm: {warning}")));
        if watched.samples == 0 {
            self.failures.push("committed offsets were never compared with the database".to_owned());
        }
    }
}

impl<P> SoakSummary<P> {
    pub fn new(seeds: Vec<SeedReport<P>>, elapsed: Duration) -> Self {
        let sum = |count: fn(&SeedReport<P>) -> u64| seeds.iter().map(count).sum();
        Self {
            experiment: "soak",
            violations: Violations {
                lost: sum(|seed| seed.violations.lost),
                twice: sum(|seed| seed.violations.twice),
                out_of_order: sum(|seed| seed.violations.out_of_order),
                overlapped: sum(|seed| seed.violations.overlapped),
                stale: sum(|seed| seed.violations.stale),
                unrecovered: sum(|seed| seed.violations.unrecovered),
                stuck: sum(|seed| seed.violations.stuck),
                left_parked: sum(|seed| seed.violations.left_parked),
                false_ready: sum(|seed| seed.violations.false_ready),
                split_keys: sum(|seed| seed.violations.split_keys),
                unequal_replies: sum(|seed| seed.violations.unequal_replies),
                fired_early: sum(|seed| seed.violations.fired_early),
                fired_cancelled: sum(|seed| seed.violations.fired_cancelled),
                other: sum(|seed| seed.violations.other),
            },
            events: sum(|seed| seed.events),
            seconds: elapsed.as_secs(),
            failed_seeds: seeds.iter().filter(|seed| seed.failed()).map(|seed| seed.seed).collect(),
            seeds,
        }
    }

    pub fn failed(&self) -> bool {
        !self.failed_seeds.is_empty()
    }
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            lost,
            twice,
            out_of_order,
            overlapped,
            stale,
            unrecovered,
            stuck,
            left_parked,
            false_ready,
            split_keys,
            unequal_replies,
            fired_early,
            fired_cancelled,
            other,
        } = self;
        write!(
            f,
            "lost {lost}, twice {twice}, out of order {out_of_order}, overlapped {overlapped}, stale {stale}, \
             unrecovered {unrecovered}, stuck {stuck}, left parked {left_parked}, false ready {false_ready}, \
             split keys {split_keys}, unequal replies {unequal_replies}, fired early {fired_early}, \
             fired although cancelled {fired_cancelled}, other {other}"
        )
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { theme, handler, protocol, workers, backlog, .. } = self;
        write!(f, "{theme:?}, {handler:?}, {protocol:?}, workers {workers}, backlog {backlog:?}")
    }
}

impl<P: fmt::Display> fmt::Display for SeedReport<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, plan, violations, faults_hit, seconds, .. } = self;
        let outcome = if self.failed() { "FAILED" } else { "ok" };
        write!(f, "seed {seed} {outcome} in {seconds} s: {plan}, faults {faults_hit}; {violations}")?;
        if let Some(failure) = self.failures.first().and_then(|failure| failure.lines().next()) {
            write!(f, "; {failure}")?;
        }
        self.logs.as_ref().map_or(Ok(()), |logs| write!(f, "; logs in {}", logs.display()))
    }
}

impl<P> fmt::Display for SoakSummary<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { violations, events, seconds, failed_seeds, seeds, .. } = self;
        write!(
            f,
            "{} seeds, {events} events, {seconds} s: {violations}; failed seeds: {failed_seeds:?}",
            seeds.len()
        )
    }
}
