//! Limits the rate at which messages are stored while their handlers have more work than they can run.
//!
//! Storing a message is many times faster than applying it. At full speed, a backlog would take most of the database's
//! time from the handlers, and none of its messages would finish sooner.

use crate::Millis;

/// While the handlers are saturated, one batch starts per this many times the duration of a batch.
const SPACING: u64 = 5;
/// The longest wait of a batch, which a rebalance or a shutdown may have to await.
const MAX_DELAY: Millis = Millis(2_000);
/// How long the handlers count as saturated after they last were.
const SATURATION_TIMEOUT: Millis = Millis(500);

/// Decides when one handler's next batch is stored. Its benchmark is `lab stored`.
#[derive(Debug, Default)]
pub struct IngestThrottle {
    saturated_until: Millis,
    next_start: Millis,
    last_batch: Millis,
}

impl IngestThrottle {
    /// Records that stored messages were leased. Only fast handlers prefetch more than `workers` of them, so slow ones
    /// never delay the offsets.
    pub fn leased(&mut self, now: Millis, messages: usize, workers: usize) {
        if messages > workers {
            self.saturated_until = now + SATURATION_TIMEOUT;
        }
    }

    /// Returns when to store a batch that is ready now.
    pub fn reserve(&mut self, now: Millis) -> Millis {
        if self.saturated_until <= now {
            return now;
        }
        let start = self.next_start.clamp(now, now + MAX_DELAY);
        self.next_start = start + Millis(self.last_batch.0.saturating_mul(SPACING));
        start
    }

    /// Records how long a batch took to store.
    pub fn stored(&mut self, took: Millis) {
        self.last_batch = took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(leased: usize, took: u64, now: u64) -> [u64; 3] {
        let mut throttle = IngestThrottle::default();
        throttle.leased(Millis(0), leased, 4);
        throttle.stored(Millis(took));
        [(); 3].map(|()| throttle.reserve(Millis(now)).0)
    }

    #[test]
    fn batches_are_spaced_only_while_fast_handlers_are_saturated() {
        assert_eq!(starts(5, 20, 10), [10, 110, 210]);
        assert_eq!(starts(4, 20, 10), [10; 3]);
        assert_eq!(starts(5, 20, 500), [500; 3]);
    }

    #[test]
    fn a_blocked_batch_delays_the_next_ones_only_briefly() {
        assert_eq!(starts(5, 60_000, 0), [0, 2_000, 2_000]);
    }
}
