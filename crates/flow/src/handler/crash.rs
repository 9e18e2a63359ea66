//! Detects records that crash the process.
//!
//! A crash aborts every running batch, and the next process reads the same records again.

use crate::{Config, Millis, NextOffset, Offset, OnFailure, Order};

/// The number of consecutive starts, each within the reach of the previous one, that indicates a crash loop.
const STARTS: u32 = 3;
/// The longest time that records run one at a time after a crash loop is detected.
pub const MAX_ISOLATION: Millis = Millis(60_000);
/// How often a record or a replayed dead letter may crash a process before it fails permanently.
pub const MAX_CRASHES: u32 = 3;
/// How long the process must have lived before a message's last try. A restart loop then cannot convict it.
const PROBATION: Millis = Millis(3_000);

/// Returns the earliest time to call the handler, if one more crash may park a message with this many.
pub(crate) fn probation_end(crashes: u32, on_failure: OnFailure) -> Option<Millis> {
    (crashes >= MAX_CRASHES - 1 && on_failure == OnFailure::Park).then_some(PROBATION)
}

/// A record that ran in isolation, and its crash count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crashed {
    /// The record.
    pub offset: Offset,
    /// How often a process crashed while handling it.
    pub times: u32,
}

/// The crash-loop state stored in a progress row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restarts {
    /// The highest offset that the previous process can have been handling. See [`Restarts::reach`].
    pub from: Option<NextOffset>,
    /// The number of consecutive starts that each began within the reach of the previous one.
    pub count: u32,
    /// The last record that ran in isolation.
    pub crashed: Option<Crashed>,
    /// Whether a process started handling that record and has not yet reported surviving it.
    pub is_handled: bool,
}

/// The states to store in the progress row around a record that is suspected of crashing the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashMarker {
    /// Committed before the handler is called.
    pub before: Restarts,
    /// Committed after the handler returns, whatever its result, to show that the process survived.
    pub after: Restarts,
}

impl Restarts {
    /// Returns the highest offset that a process can have been handling if it crashed with its row at `next`.
    ///
    /// Batches grow after each start, so each restart gets a little closer to a record that crashes the process. Such
    /// progress must not clear the suspicion.
    #[must_use]
    pub fn reach(next: NextOffset, log_end: NextOffset, order: Order, batch: usize) -> NextOffset {
        // Concurrent sub-lanes run as far ahead of the row as there are records in memory.
        let records = if order.sub_lanes() > 1 { Config::default().records_high.max(batch) } else { batch };
        NextOffset(next.0.saturating_add(i64::try_from(records).unwrap_or(i64::MAX)).min(log_end.0) - 1)
    }

    /// Counts a start from a progress row at `next` that has unread records.
    #[must_use]
    pub fn with_start(self, next: NextOffset, reach: NextOffset) -> Self {
        let count = if self.from >= Some(next) { self.count.saturating_add(1) } else { 1 };
        let times = |times: u32| times.saturating_add(u32::from(self.is_handled));
        let crashed = self.crashed.map(|crashed| Crashed { times: times(crashed.times), ..crashed });
        let crashed = crashed.filter(|crashed| crashed.times > 0 && crashed.offset.0 >= next.0);
        Self { from: Some(reach), count, crashed, is_handled: false }
    }

    /// Returns whether an upcoming record is suspected of crashing the process.
    #[must_use]
    pub fn needs_isolation(&self) -> bool {
        self.suggests_crash_loop() || self.crashed.is_some_and(|crashed| crashed.times > 0)
    }

    /// Returns whether enough consecutive starts made too little progress to rule out a crash loop.
    pub(crate) fn suggests_crash_loop(&self) -> bool {
        self.count >= STARTS
    }

    /// Returns how often this record has crashed a process.
    pub(crate) fn crashes(&self, offset: Offset) -> u32 {
        self.crashed.filter(|crashed| crashed.offset == offset).map_or(0, |crashed| crashed.times)
    }

    /// Returns the marker to write around this record's handler call.
    pub(crate) fn crash_marker(self, offset: Offset) -> CrashMarker {
        let crashed = Some(Crashed { offset, times: self.crashes(offset) });
        CrashMarker { before: Self { crashed, is_handled: true, ..self }, after: self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(next: i64) -> NextOffset {
        NextOffset(next)
    }

    #[test]
    fn a_third_start_from_the_same_offset_needs_isolation() {
        let second = Restarts::default().with_start(at(7), at(7)).with_start(at(7), at(7));
        assert!(!second.needs_isolation());
        assert!(second.with_start(at(7), at(7)).needs_isolation());
        assert!(!second.with_start(at(8), at(8)).needs_isolation());
    }

    #[test]
    fn a_crashing_record_needs_isolation_until_it_is_processed() {
        let ended = Restarts::default().with_start(at(7), at(7)).crash_marker(Offset(9)).before;
        let started = ended.with_start(at(8), at(8));
        assert_eq!(started.crashed, Some(Crashed { offset: Offset(9), times: 1 }));
        assert!(started.needs_isolation());
        assert!(!ended.with_start(at(10), at(10)).needs_isolation());
    }

    #[test]
    fn a_handler_that_returns_adds_no_crash() {
        let ended = Restarts::default().crash_marker(Offset(9)).before.with_start(at(9), at(9));
        assert_eq!((ended.crashes(Offset(9)), ended.crashes(Offset(8))), (1, 0));
        assert_eq!(ended.crash_marker(Offset(9)).after.with_start(at(9), at(9)).crashes(Offset(9)), 1);
        assert_eq!(ended.crash_marker(Offset(9)).before.with_start(at(9), at(9)).crashes(Offset(9)), 2);
        assert_eq!(ended.crash_marker(Offset(8)).after, ended);
    }
}
