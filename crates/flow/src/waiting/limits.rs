//! Counts a consumer's leased messages against the two limits that depend on their number.

use super::read_ahead::ReadAhead;
use super::retry_limit::RetryLimit;
use crate::Millis;

/// The limits on one consumer's leases in this process.
#[derive(Debug)]
pub(super) struct LeaseLimits {
    pub(super) retries: RetryLimit,
    pub(super) read_ahead: ReadAhead,
    leased_untried: usize,
}

impl LeaseLimits {
    /// Creates the limits of a scheduler that runs `slots` batches at once, and buffers up to `max_messages`.
    pub(super) fn new(slots: usize, max_messages: usize) -> Self {
        Self {
            retries: RetryLimit::new(slots, max_messages),
            read_ahead: ReadAhead::new(slots, max_messages),
            leased_untried: 0,
        }
    }

    /// Returns how many successors to read behind each leased message, and how many in all.
    pub(super) fn successors(&self) -> (usize, usize) {
        self.read_ahead.successors(self.retries.leased + self.leased_untried)
    }

    pub(super) fn leased(&mut self, is_retry: bool) {
        *self.count(is_retry) += 1;
    }

    pub(super) fn released(&mut self, is_retry: bool) {
        *self.count(is_retry) -= 1;
    }

    fn count(&mut self, is_retry: bool) -> &mut usize {
        if is_retry { &mut self.retries.leased } else { &mut self.leased_untried }
    }

    /// Records a committed batch of this many messages, some of which were `retries`.
    pub(super) fn succeeded(&mut self, messages: usize, retries: usize, took: Millis) {
        self.read_ahead.succeeded(messages, took);
        self.retries.succeeded(retries);
    }
}
