//! When a dead letter whose handler failed is retried.
//!
//! The delay follows from the time since the first failure, so an extra retry never shortens the schedule.

use crate::Millis;

/// An outage shorter than this is followed by a retry within [`FREQUENT_DELAY`].
const FREQUENT: Millis = Millis(300_000);
const FIRST_DELAY: Millis = Millis(2_000);
const FREQUENT_DELAY: Millis = Millis(15_000);
/// Only a try shows that an outage has ended, and work must resume within an hour of that.
pub(super) const MAX_DELAY: Millis = Millis(45 * 60_000);

/// A handler's schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetrySchedule {
    /// How long after the first failure the last retry runs.
    pub window: Millis,
}

impl RetrySchedule {
    /// Returns the delay after a failure at this age, or `None` if the message now needs an operator.
    #[must_use]
    pub fn delay(self, age: Millis) -> Option<Millis> {
        let left = self.window.0.checked_sub(age.0).filter(|left| *left > 0)?;
        let delay = if age < FREQUENT {
            Millis(age.0 / 2).clamp(FIRST_DELAY, FREQUENT_DELAY)
        } else {
            Millis(age.0 / 4).min(MAX_DELAY)
        };
        Some(delay.min(Millis(left)))
    }

    /// Returns whether a success at this age suggests that a long outage has ended, so that other dead letters should
    /// not wait until they are due.
    #[must_use]
    pub fn ends_long_outage(age: Millis) -> bool {
        age >= FREQUENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ages in seconds at which a message that always fails is retried.
    fn retries(window_seconds: u64) -> Vec<u64> {
        let schedule = RetrySchedule { window: Millis(window_seconds * 1_000) };
        let ages = std::iter::successors(Some(Millis(0)), |age| Some(*age + schedule.delay(*age)?));
        ages.map(|age| age.0 / 1_000).collect()
    }

    #[test]
    fn a_retry_follows_soon_after_any_outage_of_up_to_five_minutes() {
        let retries = retries(86_400);
        for end in 0..=300 {
            assert!(retries.iter().any(|age| (end..=end + 15).contains(age)), "{end}");
        }
    }

    #[test]
    fn a_bad_message_costs_few_calls_and_the_last_is_at_the_end_of_the_window() {
        for window in [1, 60, 86_400] {
            assert_eq!(retries(window).last(), Some(&window));
        }
        assert!(retries(86_400).len() < 75);
    }
}
