//! The retry policy of every source: Kafka, queues, stored messages and replays.

use crate::{BatchId, BatchReport, Millis, OnFailure, Outcome};

/// The number of database failures in one record's handler calls after which that record is considered the cause.
const STUCK: u32 = 20;

/// A handler's options for failed messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The maximum number of attempts per message.
    pub attempts: u32,
    /// What to do with a message that fails permanently.
    pub on_failure: OnFailure,
    /// Whether to park a message whose handler call repeatedly hits database failures.
    pub parks_stuck: bool,
}

/// What to do after a failed batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Retry after this delay.
    After(Millis),
    /// Retry when the circuit breaker allows it.
    Probe,
    /// Park it now.
    Park,
    /// Stop the worker.
    Stop,
}

/// The failures of one message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryState {
    pub(crate) failures: u32,
    interruptions: u32,
    /// How often the database failed in its handler.
    outages: u32,
    /// Whether it was postponed, or was behind messages that wait in the database.
    was_behind: bool,
    /// Whether its next batch parks it.
    pub(crate) park: bool,
}

impl RetryState {
    pub(crate) fn after(failures: u32) -> Self {
        Self { failures, ..Self::default() }
    }

    pub(crate) fn parking(failures: u32) -> Self {
        Self { park: true, ..Self::after(failures) }
    }

    /// Returns whether its next batch repeats a call that failed or had to wait. A database outage does not count.
    pub(crate) fn is_retry(&self) -> bool {
        !self.park && (self.failures > 0 || self.outages > 0 || self.was_behind)
    }

    pub(crate) fn is_stuck(&self) -> bool {
        self.outages >= STUCK
    }

    /// Counts a failure without enforcing the attempt limit, because the circuit breaker is open.
    pub(crate) fn hold(&mut self, report: BatchReport) -> RetryDecision {
        self.failures = self.failures.saturating_add(1);
        report.retry_after.map_or(RetryDecision::Probe, RetryDecision::After)
    }

    /// Records a failed batch, and decides when to retry or park the message.
    pub(crate) fn failed(
        &mut self,
        policy: RetryPolicy,
        outcome: Outcome,
        report: BatchReport,
        seed: u64,
        batch: BatchId,
    ) -> RetryDecision {
        if outcome == Outcome::Environment && report.in_handler {
            self.outages = self.outages.saturating_add(1);
            if self.outages >= STUCK && policy.parks_stuck && !self.park {
                (self.park, self.failures) = (true, self.outages);
                return RetryDecision::Park;
            }
        }
        self.was_behind |= report.is_behind_stored || report.is_postponed;
        if let Some(delay) = report.retry_after.filter(|_| report.is_postponed) {
            return RetryDecision::After(delay);
        }
        let cause = match outcome {
            _ if report.is_behind_stored => RetryCause::BehindWaiting,
            Outcome::Unknown | Outcome::Cancelled => RetryCause::Unknown,
            Outcome::Failed | Outcome::Rejected if !self.park => {
                self.failures = self.failures.saturating_add(1);
                self.interruptions = 0;
                if ends_attempts(outcome, self.failures, policy.attempts) {
                    match policy.on_failure {
                        OnFailure::Park => {
                            self.park = true;
                            return RetryDecision::Park;
                        }
                        OnFailure::Stop => return RetryDecision::Stop,
                        OnFailure::Block => {}
                    }
                }
                let delay = delay(RetryCause::Failure, self.failures, seed, batch);
                return RetryDecision::After(report.retry_after.unwrap_or(delay));
            }
            // Parking writes a row and calls no handler, so whatever stops it is not the message's fault.
            _ => RetryCause::Environment,
        };
        self.interruptions = self.interruptions.saturating_add(1);
        RetryDecision::After(delay(cause, self.interruptions, seed, batch))
    }
}

/// Returns whether a failed or rejected message has no attempt left. `failures` includes this one.
#[must_use]
pub fn ends_attempts(outcome: Outcome, failures: u32, attempts: u32) -> bool {
    outcome == Outcome::Rejected || failures >= attempts
}

/// Returns the delay after `failed` consecutive failures of a database or broker, counting from 1.
#[must_use]
pub fn outage_delay(failed: u32, seed: u64) -> Millis {
    delay(RetryCause::Environment, failed, seed, BatchId(failed.into()))
}

/// Why a batch is retried.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RetryCause {
    Environment,
    Unknown,
    Failure,
    /// Waiting messages of its ordering unit must run first.
    BehindWaiting,
    /// The circuit breaker is open, and the message waits in the database.
    OpenCircuit,
}

/// Returns the retry delay after `failed` consecutive failures, counting from 1.
///
/// The delay doubles up to a cap. Its upper half is jittered, so lanes that fail together do not retry together.
pub(crate) fn delay(cause: RetryCause, failed: u32, seed: u64, batch: BatchId) -> Millis {
    let (first, cap) = match cause {
        RetryCause::Environment => (100, 10_000),
        RetryCause::Unknown => (50, 10_000),
        RetryCause::Failure => (100, 30_000),
        RetryCause::BehindWaiting => (10, 500),
        RetryCause::OpenCircuit => (1_000, 5_000),
    };
    let doublings = failed.saturating_sub(1).min(20);
    let full = (first << doublings).min(cap);
    let half = full / 2;
    Millis(half + splitmix64(seed ^ batch.0) % (full - half + 1))
}

/// Returns the delay before a single message is rerun in place after its `failed`th serialization failure, or `None` if
/// the failure is to be reported. Such failures are routine above READ COMMITTED, and mean that a competing transaction
/// has committed.
#[must_use]
pub fn serialization_delay(failed: u32, seed: u64) -> Option<Millis> {
    (failed <= 20).then(|| Millis(splitmix64(seed) % (1 << failed.min(8))))
}

/// <https://prng.di.unimi.it/splitmix64.c>
fn splitmix64(seed: u64) -> u64 {
    let mut mixed = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_handler_backs_off_from_a_tenth_of_a_second_to_half_a_minute() {
        for (failed, expected) in [
            (1, 50..=100),
            (2, 100..=200),
            (5, 800..=1_600),
            (10, 15_000..=30_000),
            (u32::MAX, 15_000..=30_000),
        ] {
            let Millis(delay) = delay(RetryCause::Failure, failed, 7, BatchId(1));
            assert!(expected.contains(&delay), "failure {failed}: {delay} ms");
        }
    }

    #[test]
    fn an_outage_is_retried_at_least_every_ten_seconds() {
        assert!((50..=100).contains(&outage_delay(1, 7).0));
        assert!((5_000..=10_000).contains(&outage_delay(u32::MAX, 7).0));
    }

    #[test]
    fn jitter_spreads_simultaneous_retries() {
        let delays: std::collections::BTreeSet<_> =
            (0..50).map(|batch| delay(RetryCause::Environment, 8, 1, BatchId(batch))).collect();
        assert!(delays.len() > 40);
    }
}
