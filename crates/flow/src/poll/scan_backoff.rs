//! Spaces out full scans when they are expensive. The polls between them look only at recent rows.

use crate::Millis;

/// Full scans back off for this many times their duration. A worker has up to four kinds, which then take 4% of a core.
const BACKOFF: u64 = 100;
/// A scan passes about 1,000 dead rows a millisecond. A slow one of fewer waited for something else, and needs no backoff.
const ROWS_PER_MILLI: u64 = 1_000;
/// Health reports a stall after 45 seconds, and needs samples before that.
const MAX_BACKOFF: Millis = Millis(20_000);
/// A shorter backoff would save no regular poll.
const MIN_BACKOFF: Millis = Millis(250);

/// How many ids a transaction may fall behind while it is open, and still be seen before the next full scan.
const RECENT_IDS: i64 = 1_000;

/// What searches may leave out. The default leaves out nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentRows {
    /// The time between full scans.
    pub backoff: Millis,
    /// The ids after which the waiting messages, Kafka's events and other sinks' events are recent.
    pub after: [i64; 3],
}

/// Decides when one worker's next full scan is due.
#[derive(Debug, Default)]
pub struct ScanBackoff {
    recent: RecentRows,
    last_took: Millis,
    next: Millis,
}

impl ScanBackoff {
    /// Returns the ids after which to poll, or `None` if a full scan is due.
    #[must_use]
    pub fn start(&self, now: Millis) -> Option<[i64; 3]> {
        (now < self.next).then_some(self.recent.after)
    }

    /// Records a full scan of tables that have `rows` dead rows.
    pub fn scanned(&mut self, now: Millis, took: Millis, rows: u64) {
        let took = took.min(std::mem::replace(&mut self.last_took, took));
        let backoff = Millis(took.0.min(rows / ROWS_PER_MILLI) * BACKOFF).min(MAX_BACKOFF);
        self.recent =
            if backoff < MIN_BACKOFF { RecentRows::default() } else { RecentRows { backoff, ..self.recent } };
        self.next = now + self.recent.backoff;
    }

    /// Records the last ids that any poll saw.
    pub fn polled(&mut self, last_ids: [i64; 3]) -> RecentRows {
        if self.recent.backoff > Millis(0) {
            self.recent.after = last_ids.map(|id| (id - RECENT_IDS).max(0));
        }
        self.recent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeatedly_slow_scans_of_many_rows_back_off() {
        for (first, second, rows, backoff) in
            [(150, 160, 200_000, 15_000), (50, 60, 600_000, 5_000), (1, 900, 600_000, 0), (900, 900, 100, 0)]
        {
            let mut scan_backoff = ScanBackoff::default();
            scan_backoff.scanned(Millis(0), Millis(first), rows);
            scan_backoff.scanned(Millis(0), Millis(second), rows);
            assert_eq!(scan_backoff.polled([1_001; 3]).backoff, Millis(backoff));
            assert_eq!(scan_backoff.start(Millis(0)), (backoff > 0).then_some([1; 3]));
            assert_eq!(scan_backoff.start(Millis(backoff)), None);
        }
    }
}
