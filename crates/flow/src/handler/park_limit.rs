/// What to do with a message that has run out of attempts or can never be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OnFailure {
    /// Park it as a dead letter and continue. [`HoldRule`](crate::HoldRule) says which later messages wait for it.
    Park,
    /// Retry it indefinitely. Messages ordered after it wait.
    Block,
    /// Stop the worker.
    Stop,
}

/// Pauses a handler that parks too many messages, so that a bad deployment cannot dead-letter a whole topic.
#[derive(Debug, Default)]
pub struct ParkLimiter {
    parked: u32,
    processed: u32,
}

impl ParkLimiter {
    /// Records a batch's counts, and returns whether at least `limit` messages and half of the current window were
    /// parked. The window then resets, as it does after twice `limit` messages.
    pub fn trips(&mut self, processed: usize, parked: usize, limit: u32) -> bool {
        let count = |messages: usize| u32::try_from(messages).unwrap_or(u32::MAX);
        self.processed = self.processed.saturating_add(count(processed));
        self.parked = self.parked.saturating_add(count(parked));
        let trips = self.parked >= limit && self.parked >= self.processed / 2;
        if trips || self.processed >= limit.saturating_mul(2) {
            *self = Self::default();
        }
        trips
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many messages the limiter trips if every `nth` is parked.
    fn trips_after(nth: usize, limit: u32) -> Option<usize> {
        let mut limiter = ParkLimiter::default();
        (1..10_000).find(|message| limiter.trips(1, usize::from(message % nth == 0), limit))
    }

    #[test]
    fn trips_when_half_of_the_messages_are_parked() {
        assert_eq!(trips_after(1, 100), Some(100));
        assert_eq!(trips_after(2, 100), Some(200));
        assert_eq!(trips_after(3, 100), None);
        assert_eq!(trips_after(1, 1), Some(1));
    }

    #[test]
    fn earlier_successes_delay_it_only_briefly() {
        let mut limiter = ParkLimiter::default();
        assert!(!(0..150).any(|_| limiter.trips(1, 0, 100)));
        assert!((0..150).any(|_| limiter.trips(1, 1, 100)));
    }

    #[test]
    fn one_batch_can_trip_it() {
        assert!(ParkLimiter::default().trips(500, 500, 100));
        assert!(!ParkLimiter::default().trips(5_000, 100, 100));
    }
}
