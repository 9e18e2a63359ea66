//! Spaces out full scans when they are expensive. The polls between them look only at recent rows.

use crate::Millis;

/// Full scans back off for this many times their duration. A worker has up to four kinds, which then take 4% of a core.
const REST: u64 = 100;
/// A scan passes about 1,000 dead rows a millisecond. A slow one of fewer waited for something else, and needs no backoff.
const ROWS_PER_MILLI: u64 = 1_000;
/// Health reports a stall after 45 seconds, and needs samples before that.
const MAX_REST: Millis = Millis(20_000);
/// A shorter backoff would save no poll.
const MIN_REST: Millis = Millis(250);

/// How many ids a transaction may fall behind while it is open, and still be seen before the next full scan.
const RECENT_IDS: i64 = 1_000;

/// What searches may leave out. The default leaves out nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentRows {
    /// The time between full scans.
    pub rest: Millis,
    /// The ids after which the waiting messages, Kafka's events and other sinks' events are recent.
    pub after: [i64; 3],
}

/// Decides when one worker's next full scan is due.
#[derive(Debug, Default)]
pub struct ScanPace {
    recent: RecentRows,
    last_took: Millis,
    next: Millis,
}

impl ScanPace {
    /// Returns the ids after which to poll, or `None` if a full scan is due.
    #[must_use]
    pub fn start(&self, now: Millis) -> Option<[i64; 3]> {
        (now < self.next).then_some(self.recent.after)
    }

    /// Records a full scan of tables that have `rows` dead rows.
    pub fn scanned(&mut self, now: Millis, took: Millis, rows: u64) {
        let took = took.min(std::mem::replace(&mut self.last_took, took));
        let rest = Millis(took.0.min(rows / ROWS_PER_MILLI) * REST).min(MAX_REST);
        self.recent =
            if rest < MIN_REST { RecentRows::default() } else { RecentRows { rest, ..self.recent } };
        self.next = now + self.recent.rest;
    }

    /// Records the last ids that any poll saw.
    pub fn polled(&mut self, last_ids: [i64; 3]) -> RecentRows {
        if self.recent.rest > Millis(0) {
            self.recent.after = last_ids.map(|id| (id - RECENT_IDS).max(0));
        }
        self.recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeatedly_slow_scans_of_many_rows_rest() {
        for (first, second, rows, rest) in
            [(150, 160, 200_000, 15_000), (50, 60, 600_000, 5_000), (1, 900, 600_000, 0), (900, 900, 100, 0)]
        {
            let mut pace = ScanPace::default();
            pace.scanned(Millis(0), Millis(first), rows);
            pace.scanned(Millis(0), Millis(second), rows);
            assert_eq!(pace.polled([1_001; 3]).rest, Millis(rest));
            assert_eq!(pace.start(Millis(0)), (rest > 0).then_some([1; 3]));
            assert_eq!(pace.start(Millis(rest)), None);
        }
    }
}
