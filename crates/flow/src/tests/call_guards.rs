//! Which guard limits the external calls that may have acted and were not recorded, under each combination of options.

use std::collections::BTreeMap;

use super::queues::leasing;
use crate::handler::policy::HandlerPolicy;
use crate::handler::retry::RetryState;
use crate::handler::verdict::{FailureOptions, FinishedBatch, Verdict};
use crate::waiting::{DispatchOptions, Dispatcher, LeasedRow};
use crate::{
    BatchId, BatchReport, CallEnd, FailurePolicy, Millis, OnFailure, OnUnknown, Order, Outcome,
    UnrecordedCalls,
};

const BACKLOG: u32 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Guard {
    /// Slows the calls, and needs no operator.
    Breaker,
    /// Pauses the consumer.
    UnrecordedCount,
    /// Slows the calls to one a minute or fewer.
    Slowdown,
    OnFailureStop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Limit {
    Default,
    Set,
    Off,
}

/// A handler's options, and the source of its messages. One that sets `attempts` or `park_limit` also has `breaker = off`.
#[derive(Clone, Copy, Debug)]
struct Cell {
    on_unknown: OnUnknown,
    attempts: Option<u32>,
    /// Whether `retry_for`, or its default, schedules retries of a dead letter.
    has_schedule: bool,
    park_limit: Limit,
    on_failure: OnFailure,
    is_job: bool,
}

const THREE_ATTEMPTS: Cell = Cell {
    on_unknown: OnUnknown::Retry,
    attempts: Some(3),
    has_schedule: false,
    park_limit: Limit::Default,
    on_failure: OnFailure::Park,
    is_job: true,
};

fn vary<T: Copy>(cells: &mut Vec<Cell>, values: &[T], set: fn(Cell, T) -> Cell) {
    *cells = cells.iter().flat_map(|cell| values.iter().map(move |value| set(*cell, *value))).collect();
}

/// Includes the combinations that the attribute refuses.
fn cells() -> Vec<Cell> {
    let mut cells = vec![THREE_ATTEMPTS];
    let policies = [OnUnknown::Retry, OnUnknown::Park, OnUnknown::Check];
    vary(&mut cells, &policies, |cell, on_unknown| Cell { on_unknown, ..cell });
    vary(&mut cells, &[None, Some(1), Some(3)], |cell, attempts| Cell { attempts, ..cell });
    vary(&mut cells, &[false, true], |cell, has_schedule| Cell { has_schedule, ..cell });
    let limits = [Limit::Default, Limit::Set, Limit::Off];
    vary(&mut cells, &limits, |cell, park_limit| Cell { park_limit, ..cell });
    let endings = [OnFailure::Park, OnFailure::Block, OnFailure::Stop];
    vary(&mut cells, &endings, |cell, on_failure| Cell { on_failure, ..cell });
    vary(&mut cells, &[false, true], |cell, is_job| Cell { is_job, ..cell });
    cells
}

impl Cell {
    fn options(self) -> FailureOptions {
        let policy = FailurePolicy {
            attempts: self.attempts.unwrap_or(5),
            on_failure: if self.is_job { OnFailure::Park } else { self.on_failure },
            park_limit: match self.park_limit {
                Limit::Default => Some(100),
                Limit::Set => Some(10),
                Limit::Off => None,
            },
            breaker: self.attempts.is_none() && self.park_limit == Limit::Default,
            ..FailurePolicy::DEFAULT
        };
        FailureOptions {
            retry: policy.retry(),
            park_limit: policy.park_limit,
            circuit_breaker: policy.has_breaker(),
            order: Order::Partition,
            retries_parked: self.has_schedule,
            is_leased: self.is_job,
        }
    }

    /// Reports a call that was not recorded. A failed write violates a constraint, which opens no breaker.
    fn fail(self, policy: &mut HandlerPolicy<u32>, end: CallEnd, attempt: u32, is_repeat: bool) -> Verdict {
        let report = BatchReport {
            is_data_error: end == CallEnd::Unrecorded,
            needs_breaker: end.needs_breaker(is_repeat, self.on_unknown, self.options().park_limit),
            needs_lookup: end.needs_lookup(self.on_unknown),
            ..BatchReport::default()
        };
        let batch = finished(attempt, Outcome::Failed, report);
        policy.finished(Millis(0), self.options(), batch, &mut RetryState::after(attempt - 1))
    }

    /// Reports a dead letter, and returns whether it reaches the park limit.
    fn park(self, policy: &mut HandlerPolicy<u32>, attempt: u32) -> bool {
        let report = BatchReport { parked: 1, scheduled: self.has_schedule.into(), ..BatchReport::default() };
        let batch = finished(attempt, Outcome::Done, report);
        policy.finished(Millis(0), self.options(), batch, &mut RetryState::parking(attempt));
        policy.gap_end(Millis(0)).is_some()
    }

    /// Calls once for each message of a backlog, as when new messages outrun the retries. Returns after how many calls each
    /// guard acts.
    fn guards(self, end: CallEnd) -> BTreeMap<Guard, u32> {
        let mut policy = HandlerPolicy::new(0, Millis(0));
        let mut count = self.options().park_limit.map(|limit| UnrecordedCalls::new(limit, self.on_unknown));
        let mut guards = BTreeMap::new();
        for calls in 1..=BACKLOG {
            let verdict = self.fail(&mut policy, end, 1, false);
            let acting = [
                (Guard::Breaker, policy.is_circuit_open()),
                (Guard::UnrecordedCount, count.as_mut().is_some_and(|count| count.trips(end, false))),
                (
                    Guard::Slowdown,
                    (verdict == Verdict::Park && self.park(&mut policy, 1))
                        || policy.gap_end(Millis(0)).is_some(),
                ),
                (Guard::OnFailureStop, verdict == Verdict::Stop),
            ];
            for (guard, _) in acting.into_iter().filter(|(_, acts)| *acts) {
                guards.entry(guard).or_insert(calls);
            }
        }
        guards
    }
}

fn finished(attempt: u32, outcome: Outcome, report: BatchReport) -> FinishedBatch<u32> {
    FinishedBatch {
        id: BatchId(0),
        first: 0,
        key: None,
        blocks_others: true,
        messages: 1,
        attempt,
        outcome,
        report,
    }
}

#[test]
fn only_park_limit_off_leaves_calls_without_a_guard() {
    for cell in cells() {
        for end in [CallEnd::Unanswered, CallEnd::Unrecorded] {
            let mut guards = cell.guards(end);
            let stops = cell.on_failure == OnFailure::Stop && cell.attempts == Some(1) && !cell.is_job;
            assert_eq!(guards.remove(&Guard::OnFailureStop), stops.then_some(1), "{cell:?}, {end:?}");
            let expected = match (cell.options().park_limit, end, cell.on_unknown) {
                (None, _, _) => None,
                (Some(_), CallEnd::Unanswered, OnUnknown::Retry | OnUnknown::Check) => {
                    Some((Guard::Breaker, 5))
                }
                (Some(_), CallEnd::Unanswered, _) => Some((Guard::Slowdown, 11)),
                (Some(limit), _, _) => Some((Guard::UnrecordedCount, limit + 1)),
            };
            // Another guard may come before the count.
            if matches!(expected, Some((Guard::UnrecordedCount, _))) {
                guards.retain(|guard, _| *guard == Guard::UnrecordedCount);
            }
            if let Some((Guard::Slowdown, calls)) = expected {
                guards.remove(&Guard::Breaker);
                // Its dead letters may reach a low park limit first.
                guards.entry(Guard::Slowdown).and_modify(|at| *at = calls.max(*at));
            }
            // Only a handler that parks each failure at once also reaches the park limit.
            let parks = cell.attempts == Some(1) && cell.options().retry.on_failure == OnFailure::Park;
            if parks && matches!(expected, Some((Guard::Breaker, _))) {
                let is_counted = !cell.has_schedule;
                assert_eq!(guards.remove(&Guard::Slowdown).is_some(), is_counted, "{cell:?}");
            }
            assert_eq!(guards, expected.into_iter().collect::<BTreeMap<_, _>>(), "{cell:?}, {end:?}");
        }
    }
}

#[test]
fn calls_that_first_go_unanswered_on_a_retry_open_the_breaker() {
    let mut policy = HandlerPolicy::new(0, Millis(0));
    for _ in 0..5 {
        THREE_ATTEMPTS.fail(&mut policy, CallEnd::Unanswered, 2, false);
    }
    assert!(policy.is_circuit_open());
}

#[test]
fn messages_follow_attempts_and_the_park_limit_while_the_breaker_is_open() {
    for is_job in [false, true] {
        let cell = Cell { park_limit: Limit::Set, is_job, ..THREE_ATTEMPTS };
        let mut policy = HandlerPolicy::new(0, Millis(0));
        for _ in 0..10 {
            let verdict = cell.fail(&mut policy, CallEnd::Unanswered, 1, false);
            std::assert_matches!(verdict, Verdict::RetryAt(_) | Verdict::Defer(_));
        }
        assert!(policy.is_circuit_open());
        assert_eq!(policy.admit(Millis(0), RetryState::default()), is_job, "the dispatcher slows jobs");
        for parked in 1..=10 {
            assert_eq!(cell.fail(&mut policy, CallEnd::Unanswered, 3, parked % 2 == 0), Verdict::Park);
            assert_eq!(cell.park(&mut policy, 3), parked == 10);
        }
    }
}

#[test]
fn an_unanswered_call_slows_the_leases_even_if_it_retries_a_dead_letter() {
    let mut config = leasing();
    config.circuit_breaker = false;
    for (workers, was_parked) in [(4, false), (4, true), (0, true)] {
        let mut dispatcher =
            Dispatcher::new(config, DispatchOptions { workers, ..DispatchOptions::default() });
        let row = LeasedRow { was_parked, is_stored: !was_parked, ..LeasedRow::default() };
        for needs_breaker in [false, true] {
            let mut report = BatchReport { needs_breaker, ..BatchReport::default() };
            assert_eq!(dispatcher.failed(Millis(0), row, Outcome::Failed, &mut report), needs_breaker);
        }
    }
}
