//! Distinguishes an outage of a handler's dependency from individual bad messages.

use super::recent_keys::RecentKeys;
use crate::{Millis, OrderKey};

/// The breaker opens at this score.
/// One bad message scores at most two, so it never opens the breaker.
pub(crate) const OPEN_AT: usize = 5;
const MAX_SCORE: usize = 2 * OPEN_AT;
/// A failure after this long without one starts from a score of zero.
pub(crate) const QUIET: Millis = Millis(300_000);
const FIRST_PROBE_DELAY: Millis = Millis(100);
const MAX_PROBE_DELAY: Millis = Millis(5_000);
/// How long an open breaker holds every message before it lets one be parked. Doubles each time.
const FIRST_HOLD: Millis = Millis(30_000);
const MAX_HOLD: Millis = Millis(120_000);
/// How many messages an open breaker lets be parked after one attempt, until one succeeds.
const EARLY_PARKS: u32 = 100;
/// The time between those.
const EARLY_GAP: Millis = Millis(1_000);
/// How long a message that was left in the database, or a success, describes an open breaker.
const BLOCKING: Millis = Millis(30_000);

/// The circuit breaker of one handler. `M` identifies a message.
///
/// A message adds one to the score when it first fails and one when it runs out of attempts; a message that is applied
/// subtracts one. The messages of one key add one in all, so it takes five keys to open the breaker. While the breaker
/// is open, failed messages are buffered instead of parked, and retried one at a time.
///
/// The failed messages may all be bad, with good ones queued behind them. So the first hundred that can keep their order in
/// the database are parked, one a second. Of the rest, one is released from time to time. The
/// [`RetrySchedule`](crate::RetrySchedule) of a parked message then takes over.
#[derive(Debug)]
pub struct CircuitBreaker<M> {
    score: usize,
    last_failure: Millis,
    failed_keys: RecentKeys,
    open: Option<Open<M>>,
}

#[derive(Debug)]
struct Open<M> {
    probes: Probes,
    release_at: Millis,
    hold: Millis,
    released: Option<M>,
    early_parks: u32,
    next_early_park: Millis,
    blocking_until: Millis,
    succeeding_until: Millis,
}

/// The times of an open breaker's retries, which get further apart.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probes {
    pub(crate) next: Millis,
    delay: Millis,
}

impl Probes {
    pub(crate) fn new(now: Millis) -> Self {
        Self { next: now + FIRST_PROBE_DELAY, delay: FIRST_PROBE_DELAY }
    }

    pub(crate) fn restart(&mut self, now: Millis) {
        self.refund(now);
        self.delay = FIRST_PROBE_DELAY;
    }

    /// Brings the next probe forward, because the last one made no call.
    pub(crate) fn refund(&mut self, now: Millis) {
        self.next = self.next.min(now + FIRST_PROBE_DELAY);
    }

    pub(crate) fn started(&mut self, now: Millis) {
        self.delay = MAX_PROBE_DELAY.min(self.delay + self.delay);
        self.next = now + self.delay;
    }
}

impl<M> Default for CircuitBreaker<M> {
    fn default() -> Self {
        Self { score: 0, last_failure: Millis(0), failed_keys: RecentKeys::default(), open: None }
    }
}

impl<M: Copy + PartialEq> CircuitBreaker<M> {
    /// Records that a message failed on try `attempt` of `attempts`. Returns whether to hold it until a probe is due.
    pub fn failed(
        &mut self,
        now: Millis,
        message: M,
        key: Option<OrderKey>,
        attempt: u32,
        attempts: u32,
    ) -> bool {
        if attempt == 1 && now >= self.last_failure + QUIET {
            *self = Self::default();
        }
        self.last_failure = now;
        let counts =
            (attempt == 1 || attempt == attempts) && key.is_none_or(|key| self.failed_keys.insert(key));
        self.score = MAX_SCORE.min(self.score + usize::from(counts));
        if self.score >= OPEN_AT {
            let open = self.open.get_or_insert(Open {
                probes: Probes::new(now),
                release_at: now + FIRST_HOLD,
                hold: FIRST_HOLD,
                released: None,
                early_parks: 0,
                next_early_park: now,
                blocking_until: now,
                succeeding_until: now,
            });
            if now >= open.release_at {
                open.hold = MAX_HOLD.min(open.hold + open.hold);
                (open.release_at, open.released) = (now + open.hold, Some(message));
            }
            if open.released != Some(message) {
                return true;
            }
        }
        false
    }

    /// Returns when the next buffered message that can keep its order in the database is parked, unless enough have been.
    pub(crate) fn early_park_at(&self) -> Option<Millis> {
        self.open.as_ref().filter(|open| open.early_parks < EARLY_PARKS).map(|open| open.next_early_park)
    }

    pub(crate) fn parked_early(&mut self, now: Millis) {
        if let Some(open) = &mut self.open {
            (open.early_parks, open.next_early_park) = (open.early_parks + 1, now + EARLY_GAP);
            (open.release_at, open.hold, open.blocking_until) =
                (now + FIRST_HOLD, FIRST_HOLD, now + BLOCKING);
        }
    }

    /// Records that messages were applied, on a retry or at once. Returns whether that closes the breaker.
    pub fn succeeded(&mut self, now: Millis, messages: usize, on_retry: bool) -> bool {
        if let Some(open) = &mut self.open {
            (open.succeeding_until, open.early_parks) = (now + BLOCKING, 0);
        }
        self.score = if on_retry { 0 } else { self.score.saturating_sub(messages) };
        // A key whose point is taken back may earn it again.
        self.failed_keys.truncate(self.score);
        self.score < OPEN_AT && self.open.take().is_some()
    }

    /// Forgets the failures so far, so that the next success closes it.
    pub(crate) fn clear_score(&mut self) {
        self.score = 0;
    }

    /// Records that messages wait in the database: deferred, or blocked behind a dead letter with their key.
    pub fn blocked(&mut self, now: Millis) {
        if let Some(open) = &mut self.open {
            open.blocking_until = now + BLOCKING;
        }
    }

    /// Returns whether it is open, no call has succeeded lately, and messages wait: in the database, or at the worker if
    /// `is_retrying`.
    #[must_use]
    pub fn is_holding(&self, now: Millis, is_retrying: bool) -> bool {
        self.open
            .as_ref()
            .is_some_and(|open| open.succeeding_until <= now && (is_retrying || now < open.blocking_until))
    }

    /// Returns when the next buffered message may be retried, or `None` if the breaker is closed.
    #[must_use]
    pub fn probe_at(&self) -> Option<Millis> {
        self.open.as_ref().map(|open| open.probes.next)
    }

    /// Returns whether it is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns whether a buffered message may be retried now, and if so schedules the next probe.
    pub fn admit(&mut self, now: Millis) -> bool {
        let Some(open) = &mut self.open else { return true };
        let is_due = now >= open.probes.next;
        if is_due {
            open.probes.started(now);
        }
        is_due
    }
}
