//! Backs off an ordering unit's failing retries, which lock its live messages out while they run.

use crate::Millis;

/// Failing retries back off for this many times their duration, which leaves other messages three quarters of the time.
const BACKOFF: u64 = 3;
/// A unit's lock is fair, and a live batch may take as long as this. After a shorter failure, only this process backs off.
const SLOW_FAILURE: Millis = Millis(250);

/// Returns how long a unit's retries wait after one has kept its live messages out for `took`, and failed.
/// `a_unit_backs_off_without_a_write_to_each_of_its_retries` checks that the store keeps the wait.
#[must_use]
pub fn unit_backoff(took: Millis) -> Option<Millis> {
    (took >= SLOW_FAILURE).then_some(Millis(took.0.saturating_mul(BACKOFF)))
}

/// Returns the backoff after any such failure, which one process keeps without a write.
/// `failing_retries_leave_their_unit_free_most_of_the_time` checks it.
pub(crate) fn local_backoff(took: Millis) -> Millis {
    Millis(took.min(SLOW_FAILURE).0 * BACKOFF)
}
