//! Slows a handler whose every try leaves another message to a person, until one succeeds.

use std::collections::HashMap;

use super::retry_schedule::MAX_DELAY;
use crate::{Millis, OrderKey};

/// The time between two tries of a slowed handler.
pub const GAP: Millis = Millis(60_000);
/// How long a gap is still reported after its end, so that the next try does not interrupt an alert.
const GRACE: Millis = Millis(5_000);

/// The most dead letters of one key that count as one. A producer may give all its messages the same key.
const MAX_OF_ONE_KEY: usize = 5_000;

/// Returns how many calls in a row may go unanswered before that is an outage.
pub(crate) fn tolerated_doubt(park_limit: u32) -> u32 {
    park_limit.min(10)
}

/// What a handler has left to a person since its last success. Replace it with the default after a success.
#[derive(Debug, Default)]
pub(crate) struct Slowdown {
    letters: usize,
    letters_by_key: HashMap<OrderKey, usize>,
    /// The dead letters of the key that has most. They count as one.
    worst_key: usize,
    unanswered: u32,
    /// The sum of the gaps that ended with an unanswered call. Time without work says nothing about an outage.
    outage: Millis,
    /// When the next try may start, if the handler is slowed.
    next_try: Option<Millis>,
}

impl Slowdown {
    /// Records dead letters that get no retry, of which some have a known key. Returns whether they begin a gap.
    pub(crate) fn parked(
        &mut self,
        now: Millis,
        letters: usize,
        of_key: Option<(OrderKey, usize)>,
        limit: u32,
    ) -> bool {
        self.letters += letters;
        if let Some((key, letters)) = of_key {
            let total = self.letters_by_key.entry(key).or_default();
            *total += letters;
            self.worst_key = self.worst_key.max(*total).min(MAX_OF_ONE_KEY);
        }
        let counted = self.letters - self.worst_key.saturating_sub(1);
        self.slow_if(counted >= limit as usize, now + GAP)
    }

    /// Records a call that an operator must look up, whatever its key. Returns whether it begins a gap, which is as long as
    /// the outage so far.
    pub(crate) fn unanswered(&mut self, now: Millis, limit: u32) -> bool {
        self.unanswered += 1;
        if self.next_try.is_some_and(|at| at <= now) {
            self.outage = self.outage + self.gap();
        }
        self.slow_if(self.unanswered > tolerated_doubt(limit), now + self.gap())
    }

    fn gap(&self) -> Millis {
        self.outage.clamp(GAP, MAX_DELAY)
    }

    fn slow_if(&mut self, is_over_limit: bool, until: Millis) -> bool {
        let slows = is_over_limit || self.next_try.is_some();
        self.next_try = self.next_try.max(slows.then_some(until));
        slows
    }

    /// Follows the handler's other sources, its earlier process, or an operator.
    pub(crate) fn set(&mut self, is_slowed: bool) {
        if is_slowed {
            self.next_try.get_or_insert_default();
        } else if self.next_try.is_some() {
            *self = Self::default();
        }
    }

    /// Returns when the next try may start, or `None` if the handler runs at full speed.
    pub(crate) fn next_try(&self) -> Option<Millis> {
        self.next_try
    }

    /// Returns whether a recent failure keeps the handler's messages waiting.
    pub(crate) fn is_holding(&self, now: Millis) -> bool {
        self.next_try.is_some_and(|at| at > Millis(0) && now < at + GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slows_after(key: fn(u64) -> Option<u64>) -> Option<u64> {
        let mut slowdown = Slowdown::default();
        (1..10_000)
            .find(|letter| slowdown.parked(Millis(0), 1, key(*letter).map(|key| (OrderKey(key), 1)), 500))
    }

    #[test]
    fn only_the_dead_letters_of_one_key_count_as_one() {
        assert_eq!(slows_after(|_| Some(7)), Some(5_499), "that may be every message's key");
        assert_eq!(slows_after(|letter| Some(if letter < 100 { letter } else { 0 })), Some(5_499));
        assert_eq!(slows_after(Some), Some(500));
        assert_eq!(slows_after(|_| None), Some(500));
        assert_eq!(slows_after(|letter| Some(letter % 2)), Some(998));
    }

    #[test]
    fn a_day_of_outage_puts_few_calls_in_doubt_and_no_gap_outlasts_it() {
        let (mut slowdown, mut now, mut calls) = (Slowdown::default(), Millis(0), 0);
        while now < Millis(86_400_000) {
            slowdown.unanswered(now, 100);
            let next = slowdown.next_try().unwrap_or(now);
            assert!(next.0 - now.0 <= now.0.clamp(60_000, 3_600_000), "{now:?}, {next:?}");
            (now, calls) = (next, calls + 1);
        }
        assert_eq!(calls, 48);
    }

    #[test]
    fn a_quiet_night_is_no_part_of_an_outage() {
        for in_the_evening in [1, 11] {
            let (mut slowdown, morning) = (Slowdown::default(), Millis(36_000_000));
            for now in [vec![Millis(0); in_the_evening], vec![morning; 20]].concat() {
                slowdown.unanswered(now, 100);
            }
            assert_eq!(slowdown.next_try(), Some(morning + GAP));
        }
    }

    #[test]
    fn a_restarted_handler_gets_one_try_and_an_operator_restores_its_allowance() {
        let mut slowdown = Slowdown::default();
        slowdown.set(true);
        assert!(slowdown.next_try() == Some(Millis(0)) && !slowdown.is_holding(Millis(0)));
        assert!(slowdown.parked(Millis(0), 1, None, 500) && slowdown.is_holding(Millis(60_000)));
        slowdown.set(false);
        assert!(!slowdown.parked(Millis(0), 499, None, 500));
    }
}
