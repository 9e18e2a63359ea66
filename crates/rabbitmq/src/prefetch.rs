//! Fits the prefetch count to a slow handler.
//!
//! The consumer timeout returns every prefetched message, and each return counts against a quorum queue's delivery limit.
//! With a fixed count, the queue would delete the last messages before a slow handler reached them.

use std::time::{Duration, Instant};

/// Below the default delivery limit, so one acknowledgement per timeout is enough.
const MIN_COUNT: u16 = 16;
/// Changing the count takes a new channel, so it grows only by at least this factor.
const MIN_GROWTH: usize = 8;

#[derive(Default)]
pub(crate) struct Prefetch {
    reduced: Option<u16>,
    count: u16,
    /// The time within which the worker should acknowledge `count` messages.
    period: Duration,
    /// The start of the measurement. `None` while the worker is idle.
    since: Option<Instant>,
    acknowledged: usize,
    is_outgrown: bool,
}

impl Prefetch {
    /// Returns the count for a new channel.
    pub fn open(&mut self, max: u16, consumer_timeout: Duration) -> u16 {
        let reduced = self.reduced.filter(|reduced| *reduced < max);
        *self =
            Self { reduced, count: reduced.unwrap_or(max), period: consumer_timeout / 2, ..Self::default() };
        self.count
    }

    pub fn received(&mut self) {
        self.since.get_or_insert_with(Instant::now);
    }

    pub fn idle(&mut self) {
        (self.since, self.acknowledged) = (None, 0);
    }

    pub fn acknowledged(&mut self, messages: usize) {
        self.acknowledged += messages;
        let Some(since) = self.since else { return };
        let count = usize::from(self.count);
        if self.reduced.is_some() && since.elapsed() < self.period {
            self.is_outgrown |= self.acknowledged >= MIN_GROWTH * count;
        } else if self.acknowledged >= count {
            (self.since, self.acknowledged) = (Some(Instant::now()), 0);
        }
    }

    /// Returns whether the handler has become fast enough to justify a new channel.
    pub fn is_outgrown(&self) -> bool {
        self.is_outgrown
    }

    pub fn close(&mut self) {
        if let Some(elapsed) = self.since.take().map(|since| since.elapsed())
            && (self.is_outgrown || elapsed >= self.period)
        {
            let per_period = self.acknowledged as u128 * self.period.as_micros() / elapsed.as_micros().max(1);
            self.reduced = u16::try_from(per_period).ok().map(|count| count.max(MIN_COUNT));
        }
    }
}
