//! Detects messages in the database that do not finish.

use crate::Millis;

/// A sample need not count further. A count this high is assumed to grow while rows arrive and it does not fall.
pub const MAX_COUNTED: u64 = 10_000;
/// How many messages must have queued up behind others since one was applied.
pub const MIN_OBSTRUCTED: u64 = 5;
const COUNTED_PER_INTERVAL: u64 = 2_000;
/// The growth that matters while keys drain. Their backlog varies by about a batch.
const MIN_DRAINING: u64 = 100;

/// Returns how long to wait after counting this many rows, so that a longer backlog costs no more per second.
#[must_use]
pub fn count_interval(interval: Millis, rows: u64) -> Millis {
    Millis(interval.0 * rows.max(COUNTED_PER_INTERVAL) / COUNTED_PER_INTERVAL)
}

/// Returns whether an early message has waited so long that its gap is unlikely to close without an operator.
#[must_use]
pub fn is_long_gap(waited_seconds: i64) -> bool {
    waited_seconds >= 600
}

/// Returns whether a message has been due for so long that a restart does not explain the absence of a worker.
#[must_use]
pub fn is_overdue(due_seconds: i64) -> bool {
    due_seconds >= 60
}

/// The rows that are runnable or leased. It stays equal while none of them finishes or fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueWork {
    /// The lowest id.
    pub first: i64,
    /// The sum of their failures.
    pub failures: i64,
}

/// One consumer's messages in the database, at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BacklogSample {
    /// The stored, enqueued, blocked and retrying messages.
    pub waiting: u64,
    /// The id of the table's newest row.
    pub newest: Option<i64>,
    /// Those behind a failed or postponed message with their order key.
    pub obstructed: u64,
    /// The time in which the last [`MIN_OBSTRUCTED`] of those arrived, if there are as many.
    pub obstructed_within: Option<Millis>,
    /// The blocked ones whose key is free again.
    pub draining: u64,
    pub due: Option<DueWork>,
    /// Whether a worker has leased any.
    pub is_leased: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BacklogFault {
    /// Messages are due, and none finishes.
    Stalled,
    /// Messages wait behind failed or postponed ones, and nothing is applied.
    Obstructed,
    /// Blocked keys receive messages faster than they drain.
    Outpaced,
}

/// Watches one consumer's messages in the database.
#[derive(Debug)]
pub struct BacklogHealth {
    patience: Millis,
    /// How long a leased message may take.
    call_timeout: Millis,
    previous: BacklogSample,
    progress_at: Millis,
    /// When the last application was read, and at most how old it then was. The database keeps that for only an hour.
    applied: Option<(Millis, Millis)>,
    obstructed_since: Option<Millis>,
    draining: Growth,
}

impl BacklogHealth {
    #[must_use]
    pub fn new(patience: Millis, call_timeout: Millis) -> Self {
        Self {
            patience,
            call_timeout,
            previous: BacklogSample::default(),
            progress_at: Millis(0),
            applied: None,
            obstructed_since: None,
            draining: Growth::default(),
        }
    }

    /// Evaluates a sample. `ran_at` is when this process last finished a call for a waiting message. `idle` is the longest
    /// and the shortest time that may have passed since any process applied any message.
    pub fn sampled(
        &mut self,
        now: Millis,
        sample: BacklogSample,
        ran_at: Option<Millis>,
        idle: Option<[Millis; 2]>,
    ) -> Option<BacklogFault> {
        let previous = std::mem::replace(&mut self.previous, sample);
        if sample.due != previous.due || sample.waiting < previous.waiting {
            self.progress_at = now;
        }
        self.progress_at = self.progress_at.max(ran_at.unwrap_or_default());
        let allowed = if sample.is_leased { self.patience + self.call_timeout } else { self.patience };
        let may_grow = sample.newest > previous.newest && sample.waiting >= previous.waiting;
        self.applied = idle.map(|[longest, _]| (now, longest)).or(self.applied);
        let is_waiting = sample.obstructed_within.is_some_and(|within| {
            self.applied.is_none_or(|(read_at, longest)| within + read_at <= longest + now)
        });
        self.obstructed_since = is_waiting.then(|| self.obstructed_since.unwrap_or(now));
        let is_obstructed = self.obstructed_since.is_some_and(|since| since + self.patience <= now);
        let is_outpaced = self.draining.lasts(now, sample.draining, may_grow, self.patience);
        if sample.due.is_some() && self.progress_at + allowed <= now {
            Some(BacklogFault::Stalled)
        } else if is_obstructed && idle.is_none_or(|[_, shortest]| shortest >= self.patience) {
            Some(BacklogFault::Obstructed)
        } else {
            is_outpaced.then_some(BacklogFault::Outpaced)
        }
    }

    /// Returns whether the last sample showed due work without progress, which the next may confirm.
    #[must_use]
    pub fn is_in_doubt(&self, sampled_at: Millis) -> bool {
        self.previous.due.is_some() && self.progress_at < sampled_at
    }
}

/// Follows a count for as long as it keeps reaching new peaks.
#[derive(Debug, Default)]
struct Growth {
    base: u64,
    peak: u64,
    /// The times of the first and the latest peak.
    peaks: Option<(Millis, Millis)>,
}

impl Growth {
    fn lasts(&mut self, now: Millis, count: u64, may_grow: bool, patience: Millis) -> bool {
        let is_capped = count >= MAX_COUNTED;
        if count > self.peak || (is_capped && may_grow) {
            if self.peaks.is_none() {
                // One burst is no trend.
                self.base = count;
            }
            self.peak = count;
            self.peaks = Some((self.peaks.map_or(now, |(first, _)| first), now));
        } else if count < self.base || self.peaks.is_some_and(|(_, last)| last + patience <= now) {
            *self = Self { base: count, peak: count, peaks: None };
        }
        self.peaks.is_some_and(|(first, last)| first + patience <= last)
            && (is_capped || count >= self.base + MIN_DRAINING)
    }
}

#[cfg(test)]
mod tests {
    use super::BacklogFault::{Obstructed, Outpaced, Stalled};
    use super::*;

    /// Samples every five ticks, with a patience of 45 and a timeout of 30. Returns each change of the result.
    fn changes(is_busy: bool, change: impl Fn(u64, &mut BacklogSample)) -> Vec<(u64, Option<BacklogFault>)> {
        let mut health = BacklogHealth::new(Millis(45), Millis(30));
        let results = (0..300).step_by(5).map(|now| {
            let mut sample = BacklogSample::default();
            change(now, &mut sample);
            let active_at = is_busy.then_some(Millis(now));
            (now, health.sampled(Millis(now), sample, active_at, is_busy.then_some([Millis(0); 2])))
        });
        let mut results: Vec<_> = results.skip_while(|(_, fault)| fault.is_none()).collect();
        results.dedup_by_key(|(_, fault)| *fault);
        results
    }

    const DUE: DueWork = DueWork { first: 1, failures: 0 };

    #[test]
    fn due_work_must_finish() {
        assert_eq!(
            changes(false, |now, it| it.due = (now < 100).then_some(DUE)),
            [(45, Some(Stalled)), (100, None)]
        );
        assert_eq!(changes(false, |_, it| (it.due, it.is_leased) = (Some(DUE), true)), [(75, Some(Stalled))]);
    }

    #[test]
    fn progress_here_or_on_a_peer_is_no_stall() {
        assert_eq!(changes(true, |_, it| it.due = Some(DUE)), []);
        assert_eq!(changes(false, |now, it| (it.due, it.waiting) = (Some(DUE), 500 - now)), []);
        assert_eq!(
            changes(false, |now, it| it.due = Some(DueWork { failures: now.cast_signed(), ..DUE })),
            []
        );
    }

    #[test]
    fn a_blocked_key_matters_only_while_nothing_is_applied() {
        let burst = |now, it: &mut BacklogSample| it.obstructed_within = (now < 100).then_some(Millis(now));
        assert_eq!(changes(false, burst), [(45, Some(Obstructed)), (100, None)]);
        assert_eq!(changes(true, |_, it| it.obstructed_within = Some(Millis(0))), []);
    }

    #[test]
    fn a_quiet_consumer_stays_ready_if_it_applied_a_message_after_the_blocked_ones() {
        let mut health = BacklogHealth::new(Millis(45), Millis(30));
        for now in 0..300 {
            let sample =
                BacklogSample { obstructed_within: Some(Millis(now + 20)), ..BacklogSample::default() };
            assert_eq!(
                health.sampled(Millis(now), sample, None, (now < 100).then_some([Millis(now); 2])),
                None
            );
        }
    }

    #[test]
    fn a_key_must_drain_faster_than_it_fills() {
        let filling = |now: u64, it: &mut BacklogSample| {
            it.draining = MAX_COUNTED.min(90 * now);
            it.newest = Some(now.cast_signed());
        };
        assert_eq!(changes(true, filling), [(50, Some(Outpaced))]);
        assert_eq!(changes(true, |_, it| it.draining = MAX_COUNTED), [], "nothing arrives");
        assert_eq!(changes(true, |now, it| it.draining = 5_000 - 10 * now), []);
        assert_eq!(changes(true, |now, it| it.draining = 1 + now % 70), []);
    }
}
