//! A handler's failure options, and what follows from them.

use crate::{Millis, RetryPolicy, RetrySchedule};

/// What to do with a message that has run out of attempts or can never be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnFailure {
    /// Park it as a dead letter and continue. [`HoldRule`](crate::HoldRule) says which later messages wait for it.
    Park,
    /// Retry it indefinitely. Messages ordered after it wait.
    Block,
    /// Stop the worker.
    Stop,
}

/// A handler's failure options. Each option changes only its own fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailurePolicy {
    /// How often a message is tried before `on_failure` applies.
    pub attempts: u32,
    pub on_failure: OnFailure,
    /// Whether to park a message whose handler call repeatedly hits database failures.
    pub parks_stuck: bool,
    /// How long a `failed` dead letter is retried.
    pub retry_for: Option<Millis>,
    /// Whether failed messages wait out an outage instead of being parked.
    pub breaker: bool,
    /// The consumer slows down after this many dead letters that get no retry, with no success between them.
    pub park_limit: Option<u32>,
    /// The consumer is paused once more calls than this were not recorded. The option `park_limit` sets this too.
    pub unrecorded_limit: Option<u32>,
}

impl FailurePolicy {
    pub const DEFAULT: Self = Self {
        attempts: 5,
        on_failure: OnFailure::Park,
        parks_stuck: false,
        retry_for: Some(Millis(24 * 3_600_000)),
        breaker: true,
        park_limit: Some(500),
        unrecorded_limit: Some(100),
    };

    #[must_use]
    pub fn retry(self) -> RetryPolicy {
        let Self { attempts, on_failure, parks_stuck, .. } = self;
        RetryPolicy { attempts: attempts.max(1), on_failure, parks_stuck }
    }

    /// Returns the schedule of a message that has used its attempts.
    #[must_use]
    pub fn retry_schedule(self) -> Option<RetrySchedule> {
        self.retry_for.map(|window| RetrySchedule { window })
    }

    /// Returns whether the handler has a circuit breaker. A breaker only delays parking, so it needs a handler that parks.
    #[must_use]
    pub fn has_breaker(self) -> bool {
        self.breaker && self.on_failure == OnFailure::Park
    }
}
