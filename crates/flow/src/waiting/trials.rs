//! Spaces out the untried messages of a consumer or a key whose calls all fail.
//!
//! They start one at a time, and the gap doubles every eight seconds, up to a second. The oldest may all be bad, so every
//! other trial takes the newest.

use crate::Millis;

const FIRST_GAP: u64 = 20;
const DOUBLING: u64 = 8_000;
const MAX_GAP: u64 = 1_000;

/// Drop it after a success. `an_outage_gets_one_untried_message_a_second_within_a_minute` checks its rate.
/// `a_failing_service_gets_few_calls` shows the calls that it saves.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trials {
    since: Millis,
    pub(super) next: Millis,
    pub(super) wants_newest: bool,
    /// Whether the last has failed. With one attempt, its message is also settled.
    has_failed: bool,
}

impl Trials {
    pub(super) fn new(now: Millis) -> Self {
        Self { since: now, next: now, wants_newest: true, has_failed: false }
    }

    pub(super) fn started(&mut self, now: Millis) {
        let doublings = (now.0.saturating_sub(self.since.0) / DOUBLING).min(16);
        self.next = now + Millis((FIRST_GAP << doublings).min(MAX_GAP));
        self.has_failed = false;
    }

    pub(super) fn failed(&mut self, was_retry: bool) {
        self.has_failed |= !was_retry;
    }

    /// Lets the next start at once, because the last was a duplicate, or was rejected or postponed.
    pub(super) fn refund(&mut self) {
        if !self.has_failed {
            self.next = Millis(0);
        }
    }
}
