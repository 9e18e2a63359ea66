//! Decides when to poll for a row that this process wrote. Its transaction may commit at once, late or never.

use crate::Millis;

/// About the duration of a commit. Each later poll doubles the time since the hint.
const FIRST_DELAY: Millis = Millis(2);
/// After this, the regular poll comes about as soon.
const MAX_AGE: Millis = Millis(100);
/// Hints that keep coming closer than this are steady traffic, which the regular poll collects into batches.
const STEADY_GAP: Millis = Millis(50);
/// How far hints may run ahead of that rate, which allows a burst of about ten.
const BURST: Millis = Millis(500);
/// After this many fruitless polls in a row, the writes probably go to another database.
const MAX_MISSES: u32 = 20;

/// The early polls for one consumer or destination.
#[derive(Debug, Default)]
pub struct EarlyPolls {
    /// The time of the last accepted hint, until a poll finds work.
    hinted_at: Option<Millis>,
    due: Option<Millis>,
    /// When the hints so far would have ended, at one per [`STEADY_GAP`].
    busy_until: Millis,
    misses: u32,
}

impl EarlyPolls {
    /// Records a write. Returns whether it deserves an early poll.
    pub fn hint(&mut self, now: Millis) -> bool {
        let is_accepted = self.busy_until <= now + BURST && self.misses < MAX_MISSES;
        self.busy_until = (self.busy_until.max(now) + STEADY_GAP).min(now + BURST + BURST);
        if is_accepted {
            let first = now + FIRST_DELAY;
            self.hinted_at = Some(now);
            self.due = Some(self.due.map_or(first, |due| due.min(first)));
        }
        is_accepted
    }

    /// Returns the time of the next early poll.
    #[must_use]
    pub fn due(&self) -> Option<Millis> {
        self.due
    }

    /// Records any poll, early or regular. Returns whether it found work after a hint.
    pub fn polled(&mut self, started: Millis, has_work: bool) -> bool {
        if has_work {
            self.misses = 0;
        }
        let Some(hinted_at) = self.hinted_at.filter(|at| *at <= started) else { return false };
        if has_work {
            (self.hinted_at, self.due) = (None, None);
        } else if self.due.is_some_and(|due| due <= started) {
            self.misses += 1;
            let age = Millis(started.0 - hinted_at.0).max(FIRST_DELAY);
            self.due = (age < MAX_AGE).then_some(started + age);
        }
        has_work
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the early polls in ten seconds, with a hint every `gap` and work from `commit` on.
    fn poll_times(polls: &mut EarlyPolls, gap: usize, commit: u64) -> Vec<u64> {
        let mut times = Vec::new();
        for now in (0..10_000).step_by(gap) {
            polls.hint(Millis(now));
            while let Some(due) = polls.due().filter(|due| due.0 <= now + gap as u64) {
                assert_eq!(polls.polled(due, due.0 >= commit), due.0 >= commit);
                times.push(due.0);
            }
        }
        times
    }

    #[test]
    fn polls_back_off_until_the_commit() {
        assert_eq!(poll_times(&mut EarlyPolls::default(), 10_000, 1), [2]);
        assert_eq!(poll_times(&mut EarlyPolls::default(), 10_000, 7), [2, 4, 8]);
        assert_eq!(poll_times(&mut EarlyPolls::default(), 10_000, u64::MAX), [2, 4, 8, 16, 32, 64, 128]);
    }

    #[test]
    fn only_steady_traffic_is_left_to_the_regular_poll() {
        assert_eq!(poll_times(&mut EarlyPolls::default(), 100, 0).len(), 100);
        let mut polls = EarlyPolls::default();
        assert_eq!(poll_times(&mut polls, 2, 0).len(), 11);
        assert!(polls.hint(Millis(10_500)));
    }

    #[test]
    fn fruitless_hints_are_ignored_until_a_poll_finds_work() {
        let mut polls = EarlyPolls::default();
        assert_eq!(poll_times(&mut polls, 200, u64::MAX).len(), 21);
        polls.polled(Millis(10_000), true);
        assert!(polls.hint(Millis(10_001)));
    }

    #[test]
    fn a_poll_that_began_before_a_hint_does_not_answer_it() {
        let mut polls = EarlyPolls::default();
        polls.hint(Millis(5));
        assert!(!polls.polled(Millis(4), true));
        assert_eq!(polls.due(), Some(Millis(7)));
    }
}
