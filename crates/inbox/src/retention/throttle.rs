use std::num::NonZeroU32;
use std::time::Duration;

/// The maximum number of keys that one batch deletes.
pub(super) const BATCH: NonZeroU32 = NonZeroU32::new(10_000).expect("the value is not zero");

/// A batch slower than this halves the batch size. Batches lock expired keys, or the whole database on SQLite.
const LONG: Duration = Duration::from_secs(1);
/// A batch at least this fast counts towards increasing the batch size.
const SHORT: Duration = Duration::from_millis(250);
/// How many consecutive fast batches double the batch size. Growth is slow because a timeout wastes the whole batch.
const SHORT_BATCHES_TO_GROW: u32 = 8;
/// The largest divisor of the batch size. It reduces a batch from 512 table pages to one.
const SMALLEST: u32 = 512;
/// The ratio of pause to work, so that sweeping takes 10% of the time.
const PAUSE_FACTOR: u32 = 9;
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// The maximum pause, well below the sweep lease's duration.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Adapts a sweep's batch size and the pause between batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SweepThrottle {
    /// The divisor applied to the maximum batch size.
    part: u32,
    short: u32,
}

impl Default for SweepThrottle {
    fn default() -> Self {
        Self { part: 1, short: 0 }
    }
}

impl SweepThrottle {
    /// Returns the maximum number of keys for the next batch.
    #[must_use]
    pub fn limit(self) -> NonZeroU32 {
        NonZeroU32::new(BATCH.get() / self.part).unwrap_or(NonZeroU32::MIN)
    }

    /// Returns the divisor for the table range that the next batch scans.
    #[must_use]
    pub fn part(self) -> NonZeroU32 {
        NonZeroU32::new(self.part).unwrap_or(NonZeroU32::MIN)
    }

    /// Records a completed batch, and returns the pause before the next.
    pub fn done(&mut self, took: Duration) -> Duration {
        if took > LONG {
            self.shrink();
        } else if took <= SHORT {
            self.short += 1;
        } else {
            self.short = 0;
        }
        if self.short >= SHORT_BATCHES_TO_GROW {
            *self = Self { part: (self.part / 2).max(1), short: 0 };
        }
        self.pause(took)
    }

    /// Returns the pause after a batch that ran for `took`.
    #[must_use]
    pub fn pause(self, took: Duration) -> Duration {
        (took * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)
    }

    /// Halves the batch size after a statement timeout. Returns `false` if it was already at the minimum.
    pub fn cut_off(&mut self) -> bool {
        let smaller = self.part < SMALLEST;
        self.shrink();
        smaller
    }

    fn shrink(&mut self) {
        *self = Self { part: (self.part * 2).min(SMALLEST), short: 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timed_out_batches_shrink_to_one_page() {
        let mut throttle = SweepThrottle::default();
        assert_eq!((throttle.limit().get(), throttle.part().get()), (10_000, 1));
        let mut cuts = 0;
        while throttle.cut_off() {
            cuts += 1;
        }
        assert_eq!((cuts, throttle.limit().get(), throttle.part().get()), (9, 19, 512));
    }

    #[test]
    fn short_batches_grow_back_to_the_largest() {
        let mut throttle = SweepThrottle::default();
        throttle.cut_off();
        throttle.cut_off();
        for _ in 0..SHORT_BATCHES_TO_GROW - 1 {
            throttle.done(SHORT);
        }
        assert_eq!(throttle.limit().get(), 2_500);
        throttle.done(SHORT);
        assert_eq!(throttle.limit().get(), 5_000);
        for _ in 0..SHORT_BATCHES_TO_GROW * 2 {
            throttle.done(SHORT);
        }
        assert_eq!(throttle.limit().get(), 10_000);
    }

    #[test]
    fn long_batches_shrink_and_middling_ones_stay() {
        let mut throttle = SweepThrottle::default();
        throttle.done(LONG + Duration::from_millis(1));
        assert_eq!(throttle.limit().get(), 5_000);
        for _ in 0..SHORT_BATCHES_TO_GROW * 2 {
            throttle.done(SHORT);
            throttle.done(LONG);
        }
        assert_eq!(throttle.limit().get(), 5_000);
    }

    #[test]
    fn a_sweep_works_for_a_tenth_of_its_time() {
        let mut throttle = SweepThrottle::default();
        assert_eq!(throttle.done(Duration::from_millis(100)), Duration::from_millis(900));
        assert_eq!(throttle.done(Duration::ZERO), MIN_PAUSE);
        assert_eq!(throttle.done(Duration::from_mins(1)), MAX_PAUSE);
    }
}
