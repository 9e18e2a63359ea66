//! Distinguishes an outage of a handler's dependency from individual bad messages.

use crate::Millis;

/// The breaker opens at this score.
/// One bad message scores at most two, so it never opens the breaker.
const OPEN_AT: usize = 5;
const MAX_SCORE: usize = 2 * OPEN_AT;
/// A failure after this long without one starts from a score of zero.
const QUIET: Millis = Millis(300_000);
const FIRST_PROBE_DELAY: Millis = Millis(100);
const MAX_PROBE_DELAY: Millis = Millis(5_000);
/// How long an open breaker holds every message before it lets one be parked. Doubles each time.
const FIRST_HOLD: Millis = Millis(30_000);
const MAX_HOLD: Millis = Millis(120_000);
/// How long an open breaker still counts as holding messages back after one was parked as `blocked`.
const BLOCKING: Millis = Millis(30_000);

/// The circuit breaker of one handler. `M` identifies a message.
///
/// A message adds one to the score when it first fails and one when it runs out of attempts; a message that is applied
/// subtracts one. While the breaker is open, failed messages are held instead of parked, and retried one at a time.
///
/// The held messages may all be bad, with good ones queued behind them. So from time to time one is released to be
/// parked, which lets its successor run. Its [`RetrySchedule`](crate::RetrySchedule) then takes over.
#[derive(Debug)]
pub struct CircuitBreaker<M> {
    score: usize,
    last_failure: Millis,
    open: Option<Open<M>>,
}

#[derive(Debug)]
struct Open<M> {
    probe_at: Millis,
    probe_delay: Millis,
    release_at: Millis,
    hold: Millis,
    released: Option<M>,
    blocking_until: Millis,
}

impl<M> Default for CircuitBreaker<M> {
    fn default() -> Self {
        Self { score: 0, last_failure: Millis(0), open: None }
    }
}

impl<M: Copy + PartialEq> CircuitBreaker<M> {
    /// Records that a message failed on try `attempt` of `attempts`. Returns whether to hold it until a probe is due.
    pub fn failed(&mut self, now: Millis, message: M, attempt: u32, attempts: u32) -> bool {
        if attempt == 1 && now >= self.last_failure + QUIET {
            *self = Self::default();
        }
        self.last_failure = now;
        self.score = MAX_SCORE.min(self.score + usize::from(attempt == 1 || attempt == attempts));
        if self.score >= OPEN_AT {
            let open = self.open.get_or_insert(Open {
                probe_at: now + FIRST_PROBE_DELAY,
                probe_delay: FIRST_PROBE_DELAY,
                release_at: now + FIRST_HOLD,
                hold: FIRST_HOLD,
                released: None,
                blocking_until: now,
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

    /// Records that messages were applied, on a retry or at once. Returns whether that closes the breaker.
    pub fn succeeded(&mut self, messages: usize, on_retry: bool) -> bool {
        self.score = if on_retry { 0 } else { self.score.saturating_sub(messages) };
        self.score < OPEN_AT && self.open.take().is_some()
    }

    /// Records that messages wait in the database: deferred, or blocked behind a dead letter with their key.
    pub fn blocked(&mut self, now: Millis) {
        if let Some(open) = &mut self.open {
            open.blocking_until = now + BLOCKING;
        }
    }

    /// Returns whether it is open and messages keep being blocked. With `order = key`, it may then hold none.
    #[must_use]
    pub fn is_blocking(&self, now: Millis) -> bool {
        self.open.as_ref().is_some_and(|open| now < open.blocking_until)
    }

    /// Returns when the next held message may be retried, or `None` if the breaker is closed.
    #[must_use]
    pub fn probe_at(&self) -> Option<Millis> {
        self.open.as_ref().map(|open| open.probe_at)
    }

    /// Returns whether it is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns whether a held message may be retried now, and if so schedules the next probe.
    pub fn admit(&mut self, now: Millis) -> bool {
        let Some(open) = &mut self.open else { return true };
        let is_due = now >= open.probe_at;
        if is_due {
            open.probe_delay = MAX_PROBE_DELAY.min(open.probe_delay + open.probe_delay);
            open.probe_at = now + open.probe_delay;
        }
        is_due
    }
}
