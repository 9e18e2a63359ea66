//! Decides when to look for a row that this process wrote, before the regular poll.
//!
//! A worker looks at once if the row has committed. Otherwise it polls at growing gaps, because the row may commit at once,
//! late or never. Frequent looks are delayed but never dropped, so that busy writers share them.

use crate::Millis;

/// About the duration of a commit. Each later poll doubles the time since the hint.
const FIRST_DELAY: Millis = Millis(2);
/// After this, the regular poll comes about as soon.
const MAX_AGE: Millis = Millis(100);
/// The least average time between looks. It bounds their cost for the database, whatever the rate of writes.
const GAP: Millis = Millis(20);
/// The gap in a database with one write lock, which each round of the relay or a consumer takes from the application.
const SINGLE_WRITER_GAP: Millis = Millis(50);
/// A poll also delays the next by this many times its duration, so that slow polls leave their connection mostly free.
const SLOW_POLL_FACTOR: u64 = 4;
/// By how many gaps looks may run ahead of that rate, which lets the first polls after a pause keep their times.
const BURST: u64 = 3;
/// After this many fruitless polls in a row, the writes probably go to another database.
const MAX_MISSES: u32 = 20;

/// The early polls for one consumer or destination.
#[derive(Debug)]
pub struct EarlyPolls {
    gap: Millis,
    /// The time of the last hint, until a poll has answered it.
    hinted_at: Option<Millis>,
    due: Option<Millis>,
    /// Whether a write has committed since the last wake-up.
    has_commit: bool,
    /// When the looks so far would have ended, at one per `gap`.
    busy_until: Millis,
    /// The same for the polls alone, by [`SLOW_POLL_FACTOR`]. It does not delay a wake-up, which needs no poll.
    polling_until: Millis,
    misses: u32,
}

impl EarlyPolls {
    /// Creates them for a database in which this many transactions can write at once.
    #[must_use]
    pub fn new(writers: usize) -> Self {
        Self {
            gap: if writers > 1 { GAP } else { SINGLE_WRITER_GAP },
            hinted_at: None,
            due: None,
            has_commit: false,
            busy_until: Millis(0),
            polling_until: Millis(0),
            misses: 0,
        }
    }

    /// Records a write that has yet to commit.
    pub fn hint(&mut self, now: Millis) {
        if self.misses < MAX_MISSES {
            let first = now + FIRST_DELAY;
            self.hinted_at = Some(now);
            self.due = Some(self.due.map_or(first, |due| due.min(first)));
        }
    }

    /// Records a write that has committed, and so needs no poll.
    pub fn committed(&mut self) {
        self.has_commit = true;
    }

    /// Returns the time of the next look: a [wake-up](Self::take_wakeup), or else a poll.
    #[must_use]
    pub fn due(&self) -> Option<Millis> {
        let earliest = |until: Millis| Millis(until.0.saturating_sub(self.gap.0 * BURST));
        let wanted = if self.has_commit { Millis(0) } else { self.due?.max(earliest(self.polling_until)) };
        Some(wanted.max(earliest(self.busy_until)))
    }

    /// Returns whether to wake the relay or the consumer now, for a write that has committed.
    pub fn take_wakeup(&mut self, now: Millis) -> bool {
        let is_due = self.has_commit && self.due() <= Some(now);
        if is_due {
            self.has_commit = false;
            self.busy_until = self.limit(self.busy_until, now) + self.gap;
        }
        is_due
    }

    /// Records any poll, early or regular. Returns whether to wake the relay or the consumer.
    ///
    /// One poll serves all of a worker's consumers and destinations, so it counts as a look for each.
    pub fn polled(&mut self, started: Millis, took: Millis, has_work: bool) -> bool {
        self.busy_until = self.limit(self.busy_until, started) + self.gap;
        self.polling_until = self.limit(self.polling_until, started) + Millis(took.0 * SLOW_POLL_FACTOR);
        let was_wanted = self.due.is_some_and(|due| due <= started);
        self.misses = if has_work { 0 } else { self.misses + u32::from(was_wanted) };
        let Some(hinted_at) = self.hinted_at else { return false };
        if started < hinted_at + FIRST_DELAY {
            // The last write has probably not committed yet, so any work is older.
            self.due = Some(hinted_at + FIRST_DELAY);
        } else if has_work {
            (self.hinted_at, self.due) = (None, None);
        } else if was_wanted {
            let age = Millis(started.0 - hinted_at.0);
            self.due = (age < MAX_AGE).then_some(started + age);
        }
        has_work
    }

    /// Saves no credit from a pause, and no more debt than a burst.
    fn limit(&self, until: Millis, now: Millis) -> Millis {
        until.clamp(now, now + Millis(self.gap.0 * BURST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the early polls in ten seconds, with a hint every `gap` and work from `commit` on.
    fn poll_times(polls: &mut EarlyPolls, gap: u64, commit: u64) -> Vec<u64> {
        let mut times = Vec::new();
        for now in 0..10_000 {
            if now % gap == 0 {
                polls.hint(Millis(now));
            }
            if polls.due().is_some_and(|due| due.0 <= now) {
                assert_eq!(polls.polled(Millis(now), Millis(1), now >= commit), now >= commit);
                times.push(now);
            }
        }
        times
    }

    /// Checks that each write is followed soon by one of `looks`, and that those are few.
    fn assert_prompt_and_few(gap: u64, looks: &[u64], spacing: u64) {
        for write in (0..9_900).filter(|now| now % gap == 0) {
            let look = looks.iter().find(|look| **look >= write).unwrap();
            assert!(look - write <= spacing, "a write at {write} waited until {look}, with a gap of {gap}");
        }
        assert!(looks.len() as u64 <= 10_000 / gap.max(spacing) + BURST + 1, "{} looks", looks.len());
    }

    #[test]
    fn polls_back_off_until_the_commit() {
        assert_eq!(poll_times(&mut EarlyPolls::new(usize::MAX), 10_000, 1), [2]);
        assert_eq!(poll_times(&mut EarlyPolls::new(usize::MAX), 10_000, 7), [2, 4, 8]);
        assert_eq!(
            poll_times(&mut EarlyPolls::new(usize::MAX), 10_000, u64::MAX),
            [2, 4, 8, 16, 32, 64, 128]
        );
    }

    #[test]
    fn steady_traffic_is_polled_promptly_and_at_a_bounded_rate() {
        for gap in [1, 3, 10, 20, 50, 200] {
            assert_prompt_and_few(gap, &poll_times(&mut EarlyPolls::new(usize::MAX), gap, 0), 20);
            assert_prompt_and_few(gap, &poll_times(&mut EarlyPolls::new(1), gap, 0), 50);
        }
    }

    #[test]
    fn commits_cause_prompt_wakeups_at_a_bounded_rate_and_no_poll() {
        for gap in [1, 3, 10, 20, 50, 200] {
            let (mut polls, mut wakeups) = (EarlyPolls::new(usize::MAX), Vec::new());
            for now in 0..10_000 {
                if now % gap == 0 {
                    polls.committed();
                }
                wakeups.extend(polls.take_wakeup(Millis(now)).then_some(now));
                assert!(polls.due().is_none_or(|due| due.0 > now));
            }
            assert_prompt_and_few(gap, &wakeups, 20);
        }
    }

    #[test]
    fn slow_polls_leave_their_connection_mostly_free() {
        for took in [10, 30, 150] {
            let (mut polls, mut now, mut polling) = (EarlyPolls::new(usize::MAX), 0, 0);
            while now < 10_000 {
                polls.hint(Millis(now));
                now = polls.due().unwrap().0.max(now);
                polls.polled(Millis(now), Millis(took), true);
                (now, polling) = (now + took, polling + took);
            }
            assert!((2_000..3_000).contains(&polling), "{polling} ms in polls of {took} ms");
        }
    }

    #[test]
    fn slow_polls_do_not_delay_a_wakeup() {
        let mut polls = EarlyPolls::new(usize::MAX);
        for started in (0..10_000).step_by(300) {
            polls.polled(Millis(started), Millis(100), false);
            polls.committed();
            assert!(polls.take_wakeup(Millis(started + 100)), "after the poll at {started}");
        }
    }

    #[test]
    fn fruitless_hints_are_ignored_until_a_poll_finds_work() {
        for gap in [1, 3, 200] {
            let mut polls = EarlyPolls::new(usize::MAX);
            assert!(poll_times(&mut polls, gap, u64::MAX).len() < 30);
            polls.polled(Millis(10_000), Millis(1), true);
            polls.hint(Millis(10_001));
            assert_eq!(polls.due(), Some(Millis(10_003)));
        }
    }

    #[test]
    fn a_poll_that_may_have_preceded_the_commit_is_repeated() {
        let mut polls = EarlyPolls::new(usize::MAX);
        polls.hint(Millis(0));
        polls.hint(Millis(5));
        assert!(polls.polled(Millis(4), Millis(1), true));
        assert_eq!(polls.due(), Some(Millis(7)));
    }
}
