//! Tells a handler that only fails from one that has met a few bad messages.

use std::collections::VecDeque;

use super::Streak;
use crate::Millis;

/// How many different messages must fail in a row.
const MIN_MESSAGES: usize = 5;
/// How many failed messages are recognised when they run again.
const REMEMBERED: usize = 256;

/// Watches the calls of one consumer on one source. A hash identifies each message.
#[derive(Debug, Default)]
pub struct CallHealth {
    streak: Option<Streak>,
    /// The messages that failed, newest first.
    failed: VecDeque<u64>,
    /// How many of those first failed after the last success.
    in_streak: usize,
}

impl CallHealth {
    pub fn succeeded(&mut self) {
        self.streak = None;
        self.in_streak = 0;
    }

    /// Records that a message failed or was parked. Returns whether that counts: if others have succeeded since its
    /// first failure, the message is at fault.
    pub fn failed(&mut self, now: Millis, message: u64) -> bool {
        match self.failed.iter().position(|known| *known == message) {
            Some(index) if index >= self.in_streak => return false,
            Some(_) => {}
            None => {
                self.failed.truncate(REMEMBERED - 1);
                self.failed.push_front(message);
                self.in_streak = REMEMBERED.min(self.in_streak + 1);
            }
        }
        self.streak = Some(Streak::extended(self.streak, now));
        true
    }

    /// Records that some process applied a message of this consumer between these times. That ends failures that have
    /// stopped here, because the traffic may have moved.
    pub fn applied_between(&mut self, earliest: Millis, latest: Millis, now: Millis, patience: Millis) {
        if self
            .streak
            .is_some_and(|Streak { first, last }| first < earliest && last < latest && last + patience <= now)
        {
            self.succeeded();
        }
    }

    /// Returns whether it is failing, or will be unless a call succeeds.
    #[must_use]
    pub fn is_suspect(&self, now: Millis) -> bool {
        self.is_failing(now, Millis(0))
    }

    #[must_use]
    pub fn is_failing(&self, now: Millis, patience: Millis) -> bool {
        self.in_streak >= MIN_MESSAGES
            && self.streak.is_some_and(|streak| streak.is_recent(now) && streak.first + patience <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::super::QUIET;
    use super::*;

    const PATIENCE: Millis = Millis(45);

    /// Five messages have failed, at the times 10 to 14.
    fn suspect() -> CallHealth {
        let mut calls = CallHealth::default();
        for message in 10..15 {
            calls.failed(Millis(message), message);
        }
        calls
    }

    #[test]
    fn lasting_failures_are_a_problem_until_a_success() {
        let mut calls = suspect();
        assert!(!calls.is_failing(Millis(54), PATIENCE));
        assert!(calls.is_failing(Millis(55), PATIENCE));
        calls.succeeded();
        assert!(!calls.is_suspect(Millis(56)));
    }

    #[test]
    fn a_few_messages_that_are_retried_for_a_day_are_no_outage() {
        let mut calls = CallHealth::default();
        for minute in 0..24 * 60 {
            let now = Millis(minute * 60_000);
            calls.failed(now, minute % 4);
            assert!(!calls.is_suspect(now));
        }
    }

    #[test]
    fn messages_that_failed_before_a_success_do_not_count_again() {
        let mut calls = suspect();
        calls.succeeded();
        for message in 10..16 {
            assert_eq!(calls.failed(Millis(100), message), message == 15);
        }
        assert!(!calls.is_suspect(Millis(200)));
    }

    #[test]
    fn silence_ends_the_problem_until_the_next_failure() {
        let mut calls = suspect();
        let later = Millis(14) + QUIET;
        assert!(!calls.is_suspect(later));
        calls.failed(later, 99);
        assert!(calls.is_failing(later, PATIENCE));
    }

    #[test]
    fn a_peers_success_ends_only_failures_that_precede_it_and_have_stopped() {
        for (earliest, now, is_over) in [(20, 60, true), (5, 60, false), (20, 58, false)] {
            let mut calls = suspect();
            calls.applied_between(Millis(earliest), Millis(earliest + 15), Millis(now), PATIENCE);
            assert_eq!(calls.is_suspect(Millis(now)), !is_over, "{earliest} {now}");
        }
    }
}
