//! Adapts the size of a sub-lane's batches to its handler's speed and failure rate.

use crate::Millis;

/// How long a batch's handlers should take: short enough that other transactions do not wait long for its locks.
const TARGET: Millis = Millis(50);
/// If BEGIN, claim and COMMIT are slow, the handlers may take this many times as long, which keeps that overhead
/// near 3%.
const SHARE: u64 = 29;
/// The limit of that allowance. It is well below PostgreSQL's default `deadlock_timeout`.
const MAX_DURATION: Millis = Millis(250);
/// How many records a full batch adds to the limit while the sub-lane is cautious. Otherwise the limit doubles.
pub(super) const STEP: usize = 16;
/// The minimum estimate of the records between failures, after the first failure.
const FIRST_GAP: usize = 64;

/// Calls are cheaper to run in sequence than in a transaction each while they take no longer than a transaction's
/// overhead. This caps the delay that they may add to each other.
const BRIEF: Millis = Millis(4);

/// How many subtransactions a batch aims for. Beyond 64, PostgreSQL's snapshots slow down for every connection.
const SUBTRANSACTIONS: usize = 48;

/// Returns how many records stay within [`SUBTRANSACTIONS`], after a transaction of `records` has `used` this many.
pub(super) fn subtransaction_limit(previous: usize, records: usize, used: u32) -> usize {
    let fitting = records.saturating_mul(SUBTRANSACTIONS);
    match used {
        0 => previous.max(fitting),
        // Only batches of several records are measured, so a limit of 1 would never rise again.
        used => (fitting / used as usize).max(2),
    }
}

/// How long a transaction took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchTimes {
    pub(crate) all: Millis,
    /// The part spent in handlers.
    pub(crate) handlers: Millis,
}

/// The number of records that a sub-lane puts into one transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSizer {
    max_records: usize,
    limit: usize,
    /// Whether the database has aborted a batch since the limit last reached its ceiling.
    is_cautious: bool,
    /// The moving average of the records between two handler failures.
    gap: Option<usize>,
    since_failure: usize,
    /// The moving average of a transaction's overhead, measured in handler calls.
    overhead: usize,
    /// How many records stay within [`SUBTRANSACTIONS`].
    subtransaction_limit: usize,
    /// How many calls are [`BRIEF`], going by the last transaction.
    brief: usize,
}

impl BatchSizer {
    pub(crate) fn new(max_records: usize) -> Self {
        Self {
            max_records: max_records.max(1),
            limit: 1,
            is_cautious: false,
            gap: None,
            since_failure: 0,
            overhead: STEP,
            subtransaction_limit: usize::MAX,
            brief: 0,
        }
    }

    pub(crate) fn limit(self) -> usize {
        let limit = self.limit.min(self.subtransaction_limit);
        let Some(gap) = self.gap.map(|gap| gap.max(self.since_failure)) else { return limit };
        // Between two failures, batches of `n` pay `overhead * gap / n` and discard `n / 2` calls. This minimises the
        // sum.
        let cheapest = gap.saturating_mul(2 * self.overhead).isqrt();
        cheapest.min(gap / 3).clamp(1, limit)
    }

    /// Returns whether calls are so short that a batch holds [`STEP`] of them, or as many as it may.
    pub(crate) fn is_fast(self) -> bool {
        self.limit() >= self.max_records.clamp(2, STEP)
    }

    pub(crate) fn brief(self) -> usize {
        self.brief
    }

    /// Records a committed transaction.
    pub(crate) fn done(&mut self, records: usize, BatchTimes { all, handlers }: BatchTimes) {
        self.since_failure = self.since_failure.saturating_add(records);
        let rest = all.0.saturating_sub(handlers.0);
        // The handlers' time is rounded down, by half a millisecond on average.
        let brief = 2 * records as u64 * rest.clamp(1, BRIEF.0) / (2 * handlers.0 + 1);
        self.brief = usize::try_from(brief).unwrap_or(usize::MAX);
        let calls_in = |time: u64| {
            let calls = time.saturating_mul(records as u64).checked_div(handlers.0);
            calls.and_then(|calls| usize::try_from(calls).ok()).unwrap_or(usize::MAX).min(self.max_records)
        };
        let (fitting, overhead) =
            (calls_in(rest.saturating_mul(SHARE).clamp(TARGET.0, MAX_DURATION.0)), calls_in(rest));
        if handlers > Millis(0) {
            self.overhead = (3 * self.overhead + overhead).div_ceil(4);
        }
        if fitting < records {
            // One slow record says little about the next ones, so the limit halves at most.
            self.limit = fitting.max(self.limit / 2).clamp(1, self.limit);
        } else if records >= self.limit {
            let step = if self.is_cautious { STEP } else { self.limit.max(STEP) };
            self.limit = self.limit.saturating_add(step).min(fitting);
            self.is_cautious &= self.limit < fitting;
        } else if !self.is_cautious {
            // A slow handler's keys run apart, so they might never fill the batch that shows it to be fast again.
            self.limit = self.limit.max(fitting.min(STEP));
        }
    }

    /// Records how many subtransactions a batch of this many records used.
    pub(crate) fn used_subtransactions(&mut self, records: usize, subtransactions: Option<u32>) {
        if let Some(used) = subtransactions {
            self.subtransaction_limit = subtransaction_limit(self.subtransaction_limit, records, used);
        }
    }

    /// Lets the limit double again, because batches in serial mode do not abort each other.
    pub(crate) fn end_caution(&mut self) {
        self.is_cautious = false;
    }

    /// Records that the handler failed on a record.
    pub(crate) fn handler_failed(&mut self) {
        let distance = std::mem::take(&mut self.since_failure);
        self.gap = Some(match self.gap {
            // A burst of failures must soon outweigh a long healthy period.
            Some(gap) => (3 * gap.min(distance.saturating_mul(16).max(FIRST_GAP)) + distance) / 4,
            None => distance.max(FIRST_GAP),
        });
    }

    /// Records that the database aborted a transaction.
    pub(crate) fn aborted(&mut self, records: usize) {
        if records > 1 {
            (self.limit, self.is_cautious) = (records / 2, true);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: BatchTimes = took(5, 5);

    const fn took(all: u64, handlers: u64) -> BatchTimes {
        BatchTimes { all: Millis(all), handlers: Millis(handlers) }
    }

    /// Runs full batches until the limit converges, and returns it.
    fn settle(sizer: &mut BatchSizer, took: impl Fn(usize) -> BatchTimes) -> usize {
        for _ in 0..1_000 {
            let records = sizer.limit();
            sizer.done(records, took(records));
        }
        sizer.limit()
    }

    #[test]
    fn a_lane_begins_with_one_record() {
        assert_eq!(BatchSizer::new(500).limit(), 1);
    }

    #[test]
    fn a_backlog_grows_the_batch_to_its_maximum() {
        assert_eq!(settle(&mut BatchSizer::new(500), |_| QUICK), 500);
    }

    #[test]
    fn a_lane_with_a_backlog_is_fast_after_few_transactions() {
        let mut sizer = BatchSizer::new(500);
        for _ in 0..7 {
            sizer.done(sizer.limit(), QUICK);
        }
        assert_eq!(sizer.limit(), 500);
    }

    #[test]
    fn after_a_failure_it_grows_step_by_step() {
        let mut sizer = BatchSizer::new(500);
        settle(&mut sizer, |_| QUICK);
        sizer.aborted(100);
        sizer.done(50, QUICK);
        assert_eq!(sizer.limit(), 66);
    }

    #[test]
    fn a_maximum_of_one_never_grows() {
        assert_eq!(settle(&mut BatchSizer::new(1), |_| QUICK), 1);
        assert_eq!(settle(&mut BatchSizer::new(0), |_| QUICK), 1);
    }

    #[test]
    fn slow_handlers_keep_the_transaction_short() {
        let limit =
            settle(&mut BatchSizer::new(500), |records| took(10 * records as u64, 10 * records as u64));
        assert!((1..=21).contains(&limit), "{limit}");
        assert_eq!(
            settle(&mut BatchSizer::new(500), |records| took(200 * records as u64, 200 * records as u64)),
            1
        );
    }

    #[test]
    fn one_slow_record_at_most_halves_the_limit() {
        let mut sizer = BatchSizer::new(500);
        settle(&mut sizer, |_| QUICK);
        sizer.done(1, took(1_000, 1_000));
        assert_eq!(sizer.limit(), 250);
    }

    #[test]
    fn a_slow_disk_is_no_slow_handler() {
        let mut sizer = BatchSizer::new(500);
        for _ in 0..1_000 {
            sizer.done(sizer.limit(), took(2_000, 40));
        }
        assert_eq!(sizer.limit(), 500);
    }

    #[test]
    fn slow_commits_allow_longer_batches_up_to_a_cap() {
        let settled = |rest: u64| {
            let mut sizer = BatchSizer::new(5_000);
            for _ in 0..1_000 {
                let handlers = sizer.limit() as u64;
                sizer.done(sizer.limit(), took(handlers + rest, handlers));
            }
            sizer.limit() as u64
        };
        for (rest, expected) in [(0, 34..=66), (6, 158..=190), (1_000, 234..=266)] {
            let limit = settled(rest);
            assert!(expected.contains(&limit), "{rest} ms: {limit}");
        }
    }

    #[test]
    fn a_trickle_does_not_grow_it() {
        let mut sizer = BatchSizer::new(500);
        sizer.done(1, QUICK);
        let grown = sizer.limit();
        for _ in 0..100 {
            sizer.done(1, QUICK);
        }
        assert_eq!(sizer.limit(), grown);
    }

    #[test]
    fn a_failure_halves_it_and_it_grows_again() {
        let mut sizer = BatchSizer::new(500);
        settle(&mut sizer, |_| QUICK);
        sizer.aborted(500);
        assert_eq!(sizer.limit(), 250);
        assert_eq!(settle(&mut sizer, |_| QUICK), 500);
    }

    #[test]
    fn frequent_failures_shrink_batches_until_the_failures_end() {
        for (gap, expected) in [(2, 1..=1), (100, 20..=33), (10_000, 250..=500)] {
            let mut sizer = BatchSizer::new(500);
            settle(&mut sizer, |_| QUICK);
            for _ in 0..30 {
                (0..gap).for_each(|_| sizer.done(1, took(5, 1)));
                sizer.handler_failed();
            }
            assert!(expected.contains(&sizer.limit()), "one failure in {gap}: {}", sizer.limit());
            assert_eq!(settle(&mut sizer, |_| QUICK), 500);
        }
    }

    #[test]
    fn a_batch_never_grows_beyond_what_fits_the_target() {
        let mut sizer = BatchSizer::new(500);
        sizer.done(1, took(20, 20));
        assert_eq!(sizer.limit(), 2);
    }

    #[test]
    fn an_aborted_single_record_keeps_the_limit() {
        let mut sizer = BatchSizer::new(500);
        settle(&mut sizer, |_| QUICK);
        sizer.aborted(1);
        assert_eq!(sizer.limit(), 500);
    }
}
