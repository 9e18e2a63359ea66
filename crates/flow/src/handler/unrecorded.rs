//! Stops a handler's external calls when their results cannot be recorded.
//!
//! The count depends on no key, retry schedule or dead letter, because the provider has acted whatever the worker does
//! with the message next.

use std::collections::VecDeque;

use super::slowdown::tolerated_doubt;
use crate::OnUnknown;

/// An unrecorded call counts until this many times the limit have been recorded, so rare ones never add up.
const WINDOW: u64 = 10;

/// How an attempt at an external call ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallEnd {
    /// Its message was applied.
    Recorded,
    /// It may have acted, and then its write failed or its handler panicked.
    Unrecorded,
    /// It may have acted, but the provider did not answer.
    Unanswered,
    /// It had no effect, or a shutdown, a rebalance or a lost lease interrupted it.
    Other,
}

/// Counts the calls of one consumer in one process that may have acted, and whose messages were not applied.
#[derive(Debug)]
pub struct UnrecordedCalls {
    limit: u32,
    on_unknown: OnUnknown,
    recorded: u64,
    /// How many calls since the last recorded one need a lookup.
    run: u32,
    /// For each counted call, the value of `recorded` at which it stops counting.
    expiries: VecDeque<u64>,
}

impl UnrecordedCalls {
    #[must_use]
    pub fn new(park_limit: u32, on_unknown: OnUnknown) -> Self {
        Self { limit: park_limit, on_unknown, recorded: 0, run: 0, expiries: VecDeque::new() }
    }

    /// Records a call's end, and returns whether the calls must stop. The count then starts again from zero.
    /// `is_repeat` says that an earlier call for the same message may have acted.
    pub fn trips(&mut self, end: CallEnd, is_repeat: bool) -> bool {
        let counted = match end {
            CallEnd::Recorded => {
                self.recorded += 1;
                // Any process may have made the earlier call, so the entries name no message.
                if is_repeat {
                    self.expiries.pop_front();
                }
                while self.expiries.pop_front_if(|expiry| *expiry <= self.recorded).is_some() {}
                // The rest of a longer run was an outage, in which the scheduler has limited the calls.
                std::mem::take(&mut self.run).min(tolerated_doubt(self.limit))
            }
            // An idempotency key or a check keeps a repeat from acting again.
            CallEnd::Unrecorded => u32::from(self.on_unknown == OnUnknown::Park || !is_repeat),
            CallEnd::Unanswered | CallEnd::Other => 0,
        };
        self.run += u32::from(end.needs_lookup(self.on_unknown));
        self.expiries.extend((0..counted).map(|_| self.recorded + WINDOW * u64::from(self.limit)));
        let trips = self.expiries.len() > self.limit as usize;
        if trips {
            self.reset();
        }
        trips
    }

    /// Returns whether so many calls in a row need a lookup that the consumer must slow down, on all its sources.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        self.run > tolerated_doubt(self.limit)
    }

    /// Starts the count again from zero.
    pub fn reset(&mut self) {
        self.expiries.clear();
        self.run = 0;
    }
}

impl CallEnd {
    /// Returns whether only an operator can find out what became of this call. The other policies recover by themselves.
    #[must_use]
    pub fn needs_lookup(self, on_unknown: OnUnknown) -> bool {
        self == Self::Unanswered && on_unknown == OnUnknown::Park
    }

    /// Returns whether the circuit breaker must cover this call even if the handler's options disable it, because
    /// [`UnrecordedCalls`] leaves it out. A pause would need an operator after each outage, and the park limit comes too
    /// late, because new messages outrun the retries.
    ///
    /// A repeat cannot act again, so it follows the handler's options.
    #[must_use]
    pub fn needs_breaker(self, is_repeat: bool, on_unknown: OnUnknown, park_limit: Option<u32>) -> bool {
        self == Self::Unanswered && !is_repeat && on_unknown != OnUnknown::Park && park_limit.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::CallEnd::{Other, Recorded, Unanswered, Unrecorded};
    use super::*;

    /// Returns in which round of `calls` the default limit trips.
    fn tripping_round(on_unknown: OnUnknown, calls: &[(CallEnd, bool)]) -> Option<usize> {
        let mut count = UnrecordedCalls::new(100, on_unknown);
        (1..2_000).find(|_| calls.iter().any(|&(end, is_repeat)| count.trips(end, is_repeat)))
    }

    #[test]
    fn failing_writes_trip_it_under_every_policy_unless_they_are_rare() {
        for on_unknown in [OnUnknown::Retry, OnUnknown::Park, OnUnknown::Check] {
            for (good, expected) in [(0, Some(101)), (9, Some(101)), (10, None)] {
                let calls = [vec![(Unrecorded, false)], vec![(Recorded, false); good]].concat();
                assert_eq!(tripping_round(on_unknown, &calls), expected, "{on_unknown:?}, {good}");
            }
        }
    }

    #[test]
    fn a_repeat_counts_only_if_it_can_act_again() {
        assert_eq!(tripping_round(OnUnknown::Retry, &[(Unrecorded, true)]), None);
        assert_eq!(tripping_round(OnUnknown::Park, &[(Unrecorded, true)]), Some(101));
    }

    #[test]
    fn a_call_that_its_retry_records_no_longer_counts() {
        assert_eq!(tripping_round(OnUnknown::Retry, &[(Unrecorded, false), (Recorded, true)]), None);
    }

    #[test]
    fn unanswered_calls_trip_it_only_if_they_keep_recurring_and_each_needs_an_operator() {
        let outage = [vec![(Unanswered, false); 200], vec![(Other, false), (Recorded, false)]].concat();
        assert_eq!(tripping_round(OnUnknown::Park, &outage), Some(11), "one outage of any length does not");
        let partial = [vec![(Unanswered, false); 10], vec![(Recorded, false)]].concat();
        assert_eq!(tripping_round(OnUnknown::Park, &partial), Some(11), "after its 101st call");
        assert_eq!(tripping_round(OnUnknown::Retry, &partial), None);
    }
}
