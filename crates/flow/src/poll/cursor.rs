//! Chooses where a search by due time starts. Earlier rows may be blocked, or deleted and kept by an open snapshot.

use crate::Millis;

/// Due times are Unix milliseconds on the database's clock.
#[derive(Debug, Default)]
pub struct DueCursor {
    from: i64,
    next_full_scan: Millis,
}

impl DueCursor {
    /// How long after its due time a row can commit, and still be found before the next full scan.
    pub const RECENT_MS: i64 = 2_000;

    /// Returns the earliest due time to search. It is 0 for a full scan, after which the caller sets a [`Self::back_off`].
    pub fn start(&mut self, now: Millis) -> i64 {
        if self.next_full_scan <= now {
            self.from = 0;
        }
        self.from
    }

    /// Returns the earliest due time that the last search may have missed.
    #[must_use]
    pub fn recent(&self) -> i64 {
        self.from
    }

    /// Sets the time until the next full scan.
    pub fn back_off(&mut self, now: Millis, backoff: Millis) {
        self.next_full_scan = now + backoff;
    }

    /// Records that a search has seen every visible row that was due before this time.
    pub fn reached(&mut self, due: i64) {
        self.from = due - Self::RECENT_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_rows_are_skipped_only_between_full_scans() {
        for (backoff, expected) in [(0, [0, 0, 0]), (500, [0, 8_000, 0])] {
            let mut cursor = DueCursor::default();
            let starts = [0, 499, 500].map(Millis).map(|now| {
                let from = cursor.start(now);
                if from == 0 {
                    cursor.back_off(now, Millis(backoff));
                }
                cursor.reached(10_000);
                from
            });
            assert_eq!(starts, expected);
        }
    }
}
