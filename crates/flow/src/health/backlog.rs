//! Detects messages in the database that do not finish.

use crate::Millis;

/// A sample need not count further. A count this high is assumed to grow while rows arrive and it does not fall.
pub const MAX_COUNTED: u64 = 10_000;
/// The growth that matters while nothing is applied.
const MIN_OBSTRUCTED: u64 = 5;
/// The growth that matters while keys drain. Their backlog varies by about a batch.
const MIN_DRAINING: u64 = 100;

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
    /// Those behind a failed message with their order key.
    pub obstructed: u64,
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
    /// Messages accumulate behind failed ones, and nothing is applied.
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
    obstructed: Growth,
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
            obstructed: Growth::default(),
            draining: Growth::default(),
        }
    }

    /// Evaluates a sample. `ran_at` is when this process last finished a call for a held message, and `applied_at` when
    /// any process last applied any message.
    pub fn sampled(
        &mut self,
        now: Millis,
        sample: BacklogSample,
        ran_at: Option<Millis>,
        applied_at: Option<Millis>,
    ) -> Option<BacklogFault> {
        let previous = std::mem::replace(&mut self.previous, sample);
        if sample.due != previous.due || sample.waiting < previous.waiting {
            self.progress_at = now;
        }
        self.progress_at = self.progress_at.max(ran_at.unwrap_or_default());
        let allowed = if sample.is_leased { self.patience + self.call_timeout } else { self.patience };
        let may_grow = sample.newest > previous.newest && sample.waiting >= previous.waiting;
        let is_obstructed =
            self.obstructed.lasts(now, sample.obstructed, may_grow, MIN_OBSTRUCTED, self.patience);
        let is_outpaced = self.draining.lasts(now, sample.draining, may_grow, MIN_DRAINING, self.patience);
        if sample.due.is_some() && self.progress_at + allowed <= now {
            Some(BacklogFault::Stalled)
        } else if is_obstructed && applied_at.is_none_or(|at| at + self.patience <= now) {
            Some(BacklogFault::Obstructed)
        } else {
            is_outpaced.then_some(BacklogFault::Outpaced)
        }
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
    fn lasts(&mut self, now: Millis, count: u64, may_grow: bool, minimum: u64, patience: Millis) -> bool {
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
            && (is_capped || count >= self.base + minimum)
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
            (now, health.sampled(Millis(now), sample, active_at, active_at))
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
    fn a_blocked_key_matters_only_if_it_grows_and_nothing_is_applied() {
        assert_eq!(
            changes(false, |now, it| it.obstructed = now.min(100)),
            [(50, Some(Obstructed)), (145, None)]
        );
        assert_eq!(changes(true, |now, it| it.obstructed = now), []);
        assert_eq!(changes(false, |_, it| it.obstructed = 500), []);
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
