use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::consumers::pruning::SweepRecord;
use crate::keys::ProcessedAt;

/// The sweep lease's duration in seconds. It is renewed by each batch, and outlasts a batch plus the following pause.
const HOLD: i64 = 120;

/// Why a process did not get the sweep lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseRefusal {
    /// The next sweep is not due yet.
    NotDue,
    /// Another process is sweeping.
    HeldElsewhere,
    /// The consumer retains keys indefinitely.
    Disabled,
}

/// The maximum clock skew between the database and this process, in seconds. Less than the shortest window.
const MAX_CLOCK_SKEW: u64 = 1_800;

/// Returns an error message if the clock skew is too large to prune safely. If the database's clock jumped ahead, every
/// key would look expired.
pub(super) fn clock_skew(database: ProcessedAt, here: SystemTime) -> Option<String> {
    let here = here.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let apart = u64::try_from(database.unix()).unwrap_or_default().abs_diff(here);
    (apart > MAX_CLOCK_SKEW).then(|| {
        format!(
            "the clocks of the database and this machine are {apart} s apart; pruning is suspended until \
             you synchronise them"
        )
    })
}

impl SweepRecord {
    /// Checks whether `sweeper` may take the lease. `early` skips the checks that a sweep is enabled and due.
    pub(super) fn decide(&self, sweeper: &str, now: ProcessedAt, early: bool) -> Result<(), LeaseRefusal> {
        let theirs = self.sweeper.as_deref().is_some_and(|other| other != sweeper);
        if theirs && self.held_until.is_some_and(|until| now < until) {
            return Err(LeaseRefusal::HeldElsewhere);
        }
        if !early && self.window.is_none() {
            return Err(LeaseRefusal::Disabled);
        }
        if !early && now.0 < self.due {
            return Err(LeaseRefusal::NotDue);
        }
        Ok(())
    }

    /// Grants or renews the lease.
    pub(super) fn hold(&mut self, sweeper: &str, now: ProcessedAt) {
        self.sweeper = Some(sweeper.to_owned());
        self.held_until = Some(now.before(-HOLD));
    }

    /// Releases the lease.
    pub(super) fn release(&mut self) {
        (self.sweeper, self.held_until) = (None, None);
    }

    /// Records a completed sweep, releases the lease, and schedules the next sweep after `interval`.
    pub(super) fn end(&mut self, oldest: Option<ProcessedAt>, now: ProcessedAt, interval: Duration) {
        self.release();
        (self.oldest, self.swept_at) = (oldest, Some(now));
        self.due = now.before(-i64::try_from(interval.as_secs()).unwrap_or(i64::MAX)).0;
    }

    /// Records that keys processed up to and including `youngest` were pruned.
    pub(super) fn forget(&mut self, youngest: ProcessedAt) {
        self.forgotten_before = self.forgotten_before.max(Some(youngest.before(-1)));
    }

    /// Returns the time of the previous sweep's oldest key if it disappeared before expiring. `horizon` is this sweep's
    /// cutoff, and `oldest` is the time of its oldest remaining key.
    pub(super) fn vanished(&self, horizon: ProcessedAt, oldest: Option<ProcessedAt>) -> Option<ProcessedAt> {
        // An interrupted sweep may have pruned it under a later cutoff than this one.
        let horizon = self.forgotten_before.map_or(horizon, |pruned| pruned.max(horizon));
        self.oldest.filter(|before| *before >= horizon && oldest.is_none_or(|oldest| oldest > *before))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: ProcessedAt = ProcessedAt(1_000_000);

    fn record() -> SweepRecord {
        SweepRecord { window: Some(86_400), ..SweepRecord::default() }
    }

    fn held_by(sweeper: &str, at: ProcessedAt) -> SweepRecord {
        let mut record = record();
        record.hold(sweeper, at);
        record
    }

    #[test]
    fn lease_is_exclusive_until_it_expires() {
        let held = held_by("a", NOW);
        assert_eq!(held.decide("b", NOW, false), Err(LeaseRefusal::HeldElsewhere));
        assert_eq!(held.decide("b", NOW, true), Err(LeaseRefusal::HeldElsewhere));
        assert_eq!(held.decide("b", NOW.before(1 - HOLD), false), Err(LeaseRefusal::HeldElsewhere));
        assert_eq!(held.decide("b", NOW.before(-HOLD), false), Ok(()));
        assert_eq!(held.decide("a", NOW, false), Ok(()));
    }

    #[test]
    fn released_lease_is_free() {
        let mut held = held_by("a", NOW);
        held.release();
        assert_eq!(held.decide("b", NOW, false), Ok(()));
    }

    #[test]
    fn sweep_waits_until_due_unless_requested() {
        let record = SweepRecord { due: NOW.0 + 1, ..record() };
        assert_eq!(record.decide("a", NOW, false), Err(LeaseRefusal::NotDue));
        assert_eq!(record.decide("a", NOW, true), Ok(()));
        assert_eq!(record.decide("a", NOW.before(-1), false), Ok(()));
    }

    #[test]
    fn unlimited_retention_disables_sweeps() {
        assert_eq!(SweepRecord::default().decide("a", NOW, false), Err(LeaseRefusal::Disabled));
    }

    #[test]
    fn clock_skew_prevents_pruning() {
        let here = UNIX_EPOCH + Duration::from_secs(NOW.unix().unsigned_abs());
        let apart = |seconds: i64| clock_skew(NOW.before(-seconds), here).is_some();
        assert_eq!([-1_801, -1_800, 0, 1_800, 1_801].map(apart), [true, false, false, false, true]);
    }

    #[test]
    fn cutoff_never_decreases() {
        let mut record = record();
        record.forget(ProcessedAt(7));
        assert_eq!(record.forgotten_before, Some(ProcessedAt(8)));
        record.forget(ProcessedAt(3));
        assert_eq!(record.forgotten_before, Some(ProcessedAt(8)));
    }

    #[test]
    fn detects_keys_deleted_outside_sweeps() {
        let before = SweepRecord { oldest: Some(ProcessedAt(50)), ..record() };
        assert_eq!(before.vanished(ProcessedAt(50), Some(ProcessedAt(60))), Some(ProcessedAt(50)));
        assert_eq!(before.vanished(ProcessedAt(50), None), Some(ProcessedAt(50)));
        assert_eq!(before.vanished(ProcessedAt(51), Some(ProcessedAt(60))), None, "it had expired");
        assert_eq!(before.vanished(ProcessedAt(40), Some(ProcessedAt(50))), None, "it is there");
        assert_eq!(record().vanished(ProcessedAt(40), Some(ProcessedAt(50))), None, "none was known");
        let interrupted = SweepRecord { forgotten_before: Some(ProcessedAt(51)), ..before };
        assert_eq!(interrupted.vanished(ProcessedAt(40), Some(ProcessedAt(60))), None, "a sweep pruned it");
    }
}
