//! Reports what happens to the rows of waiting messages.

use tracing::warn;

use super::BatchReporter;
use handstamp_core::escape::Escaped;
use handstamp_inbox::apply::Disposition;
use handstamp_inbox::failure::Reason;

/// A failure that was written to a waiting message's row.
#[derive(Clone, Copy, Debug)]
pub struct WaitingFailure<'a> {
    pub letter: i64,
    /// As `Consumer::logged_key` returns it.
    pub key: Option<&'a str>,
    pub reason: Reason,
    pub error: &'a str,
    /// Whether a retry is scheduled.
    pub will_retry: bool,
}

impl BatchReporter {
    /// Reports that a waiting message became a new dead letter: it was stored, blocked or early, and has now failed.
    pub fn waiting_parked(&self, WaitingFailure { letter, key, reason, error, .. }: WaitingFailure<'_>) {
        self.metrics.parked(reason);
        self.consumer.waiting.failed.increment(1);
        self.count([Ok(Disposition::Parked)]);
        warn!(consumer = self.consumer(), key, letter, "a waiting message was parked: {}", Escaped(error));
    }

    /// Reports that a dead letter's retry or replay failed.
    pub fn waiting_failed_again(
        &self,
        WaitingFailure { letter, key, error, will_retry, .. }: WaitingFailure<'_>,
    ) {
        let consumer = self.consumer();
        let error = Escaped(error);
        self.consumer.waiting.failed.increment(1);
        if !will_retry {
            warn!(consumer, key, letter, "a replay failed; the dead letter stays open: {error}");
        } else if let Some(repeats) = self.should_log("retry") {
            warn!(consumer, key, letter, repeats, "a dead letter failed again and will be retried: {error}");
        }
    }

    /// Reports that a batch closed a waiting message's row.
    pub fn waiting_closed(&self, disposition: Disposition) {
        self.consumer.waiting.closed.increment(1);
        self.consumer.waiting.duplicates.increment(u64::from(disposition == Disposition::Duplicate));
    }
}
