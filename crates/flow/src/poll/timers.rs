//! Chooses where a search for due timers starts. An open snapshot keeps the fired ones in its way.

use crate::Millis;

/// Due times are Unix milliseconds on the database's clock.
#[derive(Debug, Default)]
pub struct TimerCursor {
    from: i64,
    next_full_scan: Millis,
}

impl TimerCursor {
    /// How long after its due time a timer can commit, and still fire before the next full scan.
    pub const RECENT_MS: i64 = 2_000;

    /// Returns the earliest due time to search, which is 0 once in every `rest`.
    pub fn start(&mut self, now: Millis, rest: Millis) -> i64 {
        if self.next_full_scan <= now {
            *self = Self { from: 0, next_full_scan: now + rest };
        }
        self.from
    }

    /// Records that every visible timer before this time has fired, or is locked.
    pub fn reached(&mut self, due: i64) {
        self.from = due - Self::RECENT_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_timers_are_skipped_only_between_full_scans() {
        for (rest, expected) in [(0, [0, 0, 0]), (500, [0, 8_000, 0])] {
            let mut cursor = TimerCursor::default();
            let starts = [0, 499, 500].map(|now| {
                let from = cursor.start(Millis(now), Millis(rest));
                cursor.reached(10_000);
                from
            });
            assert_eq!(starts, expected);
        }
    }
}
