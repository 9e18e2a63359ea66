//! A deterministic simulation of the environment around the production state machines in [`handstamp_flow`].
//!
//! It models Kafka (offset gaps, evictions, offsets that move back), the database (locks, crashes, unacknowledged
//! commits, restores), misbehaving handlers and worker processes. Each seed also runs the queue scheduler against a
//! model of a broker, scheduled retries beside live traffic, long incidents, jobs, the relay's selection of outbox events, and a switch from
//! another consumer.
//!
//! A seed determines every rate. Each run has a fault phase, a quiet phase in which all records must be processed, and
//! a graceful shutdown.
#![allow(
    clippy::missing_panics_doc,
    clippy::must_use_candidate,
    clippy::should_implement_trait,
    reason = "only the lab uses this crate"
)]

mod batches;
mod check;
mod database;
mod faults;
mod group;
mod handler;
mod jobs;
mod kafka;
mod knobs;
mod locks;
mod moves;
pub mod mutants;
mod oracle;
mod process;
mod queue;
pub mod random;
mod recovery;
mod relay;
mod report;
pub mod seeds;
mod state;
mod switch;
mod topics;
mod waits;
mod world;

use std::panic::{AssertUnwindSafe, catch_unwind};

use self::check::Checked;
use self::jobs::JobWorld;
use self::queue::QueueWorld;
use self::recovery::RecoveryWorld;
use self::relay::RelayWorld;
pub use self::report::{Invariant, Report, Violation};
use self::switch::SwitchWorld;
use self::world::World;

/// Seeds that reproduce known bugs.
const REGRESSIONS: &str = include_str!("regressions.txt");

/// Runs one seed. With `trace`, prints its parameters and every step.
pub fn run(seed: u64, trace: bool) -> (Report, Option<Violation>) {
    let (mut world, mut queue) = (World::new(seed, trace), QueueWorld::new(seed, trace));
    let mut recovery = RecoveryWorld::new(seed, trace);
    let mut jobs = JobWorld::new(seed, trace);
    let result = checked("", || world.run())
        .and_then(|()| checked("queue: ", || queue.run()))
        .and_then(|()| checked("recovery: ", || recovery.run()))
        .and_then(|()| {
            checked("incident: ", || RecoveryWorld::incident(seed, trace).map_or(Ok(()), |mut it| it.run()))
        })
        .and_then(|()| checked("jobs: ", || jobs.run()))
        .and_then(|()| {
            checked("tenants: ", || JobWorld::with_tenants(seed, trace).map_or(Ok(()), |mut it| it.run()))
        })
        .and_then(|()| checked("relay: ", || RelayWorld::new(seed, trace).run()))
        .and_then(|()| checked("switch: ", || SwitchWorld::new(seed, trace).run()));
    let mut report = world.report;
    report += queue.report();
    report += recovery.report();
    report += jobs.report();
    let violation = result.err().map(|(invariant, details)| {
        report.violations = 1;
        report.overlapped = u64::from(invariant == Invariant::NoneOverlapped);
        report.stale = u64::from(invariant == Invariant::NoneStale);
        Violation {
            seed,
            step: report.steps + report.queue_steps + report.recovery_steps + report.job_steps,
            invariant,
            details,
        }
    });
    (report, violation)
}

/// Runs one world. A failed assertion is a violation too, so that it is reported with its seed.
fn checked(prefix: &str, run: impl FnOnce() -> Checked) -> Checked {
    let result = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        Err((Invariant::Assertion, text.unwrap_or("a panic").to_owned()))
    });
    result.map_err(|(invariant, details)| (invariant, format!("{prefix}{details}")))
}

/// Returns the seeds in `regressions.txt`, each with the mutant that reintroduces its bug.
pub fn regressions() -> impl Iterator<Item = (u64, &'static str)> {
    REGRESSIONS.lines().filter(|line| !line.starts_with('#')).map(|line| {
        let mut words = line.split_whitespace();
        let seed = words.next().and_then(|seed| seed.parse().ok());
        seed.zip(words.next()).unwrap_or_else(|| panic!("regressions.txt: {line}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `.ci/run` runs 500 seeds.
    #[test]
    fn every_invariant_holds_on_the_regressions_and_twenty_seeds() {
        for seed in regressions().map(|(seed, _)| seed).chain(0..20) {
            let (_, violation) = run(seed, false);
            if let Some(violation) = violation {
                panic!("{violation}; replay: cargo run --profile simulation --bin lab -- sim --seed {seed}");
            }
        }
    }

    /// A mutant that only a lucky seed catches escapes at the next change to a model.
    #[test]
    fn two_hundred_seeds_reach_the_rare_paths() {
        let mut report = Report::default();
        for seed in 0..200 {
            let (mut queue, mut recovery) = (QueueWorld::new(seed, false), RecoveryWorld::new(seed, false));
            assert_eq!(queue.run().and_then(|()| recovery.run()), Ok(()), "seed {seed}");
            report += queue.report();
            report += recovery.report();
        }
        let counts = [report.holds_lost, report.held_back, report.recovered];
        assert!(counts.iter().all(|count| *count >= 3), "{report:?}");
    }

    #[test]
    fn a_failed_debug_assertion_is_a_violation() {
        let result = checked("world: ", || {
            debug_assert!(REGRESSIONS.is_empty(), "it failed");
            Ok(())
        });
        assert_eq!(result, Err((Invariant::Assertion, "world: it failed".into())));
    }

    #[test]
    fn seed_replays_step_by_step() {
        assert_eq!(run(7, false), run(7, false));
    }
}
