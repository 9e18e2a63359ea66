//! Decides whose schedule holds while several versions of a program run.
//!
//! The stored schedule stays for as long as any worker declares it. After that, any worker of the consumer replaces it
//! with its own, or removes it. No worker can renew during an outage, and a removal discards the due period, so a
//! worker removes a schedule only after it has itself reached the database for a whole lease.

use crate::Millis;

/// How many intervals a declaration lasts. It is renewed after one, so a worker can miss a renewal.
const LEASE_INTERVALS: u64 = 4;

/// The schedule that the database has for a consumer.
#[derive(Clone, Copy, Debug)]
pub struct StoredDeclaration<'a> {
    pub schedule: &'a str,
    /// When it expires, unless a worker renews it.
    pub until: Millis,
    /// When it was read. Both times are on the database's clock.
    pub now: Millis,
}

impl StoredDeclaration<'_> {
    /// Returns whether it was renewed by a clock that was over a minute ahead.
    #[must_use]
    pub fn is_from_the_future(self, interval: Millis) -> bool {
        self.until > self.now + Millis(interval.0 * LEASE_INTERVALS + 60_000)
    }
}

/// What a worker does about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclarationStep<'a> {
    Keep,
    /// Stores or renews its own schedule.
    Set {
        schedule: &'a str,
        lease: Millis,
    },
    /// Replaces another version's.
    Replace {
        schedule: &'a str,
        lease: Millis,
    },
    Remove,
}

/// One worker's view of a consumer's stored schedule.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeclarationWatch {
    /// The first and the last of the uninterrupted reads that found another version's schedule.
    reads: Option<(Millis, Millis)>,
}

impl DeclarationWatch {
    /// Returns whether the last read found another version's schedule.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.reads.is_some()
    }

    /// Decides for a worker that declares `own`, and decides again every `interval`.
    pub fn step<'a>(
        &mut self,
        own: Option<&'a str>,
        stored: Option<StoredDeclaration<'_>>,
        interval: Millis,
    ) -> DeclarationStep<'a> {
        let lease = Millis(interval.0 * LEASE_INTERVALS);
        let Some(StoredDeclaration { until, now, .. }) = stored.filter(|stored| own != Some(stored.schedule))
        else {
            self.reads = None;
            let is_due = stored.is_none_or(|stored| stored.until + interval <= stored.now + lease);
            return own
                .filter(|_| is_due)
                .map_or(DeclarationStep::Keep, |schedule| DeclarationStep::Set { schedule, lease });
        };
        // A late read reveals an outage, even one without errors. A shorter one cannot make a declaration expire.
        let max_gap = Millis(interval.0 * 3 / 2);
        let first = self.reads.filter(|(_, last)| now <= *last + max_gap).map_or(now, |(first, _)| first);
        if now <= until || (own.is_none() && now < first + lease) {
            self.reads = Some((first, now));
            return DeclarationStep::Keep;
        }
        // If this write fails, renewals may have failed too, so the wait starts again.
        self.reads = Some((now, now));
        own.map_or(DeclarationStep::Remove, |schedule| DeclarationStep::Replace { schedule, lease })
    }
}

#[cfg(test)]
mod tests {
    use super::DeclarationStep::{Keep, Remove, Replace, Set};
    use super::*;

    const LEASE: Millis = Millis(20);

    /// Reads a declaration that expires at 30, and returns the first change with its time.
    fn first_change(own: Option<&'static str>, reads: &[u64]) -> Option<(u64, DeclarationStep<'static>)> {
        let mut watch = DeclarationWatch::default();
        reads.iter().find_map(|&now| {
            let stored = StoredDeclaration { schedule: "old", until: Millis(30), now: Millis(now) };
            let step = watch.step(own, Some(stored), Millis(5));
            (step != Keep).then_some((now, step))
        })
    }

    #[test]
    fn a_schedule_changes_only_once_no_worker_declares_it() {
        let reads = [10, 14, 15, 20, 25, 30, 31];
        assert_eq!(first_change(Some("old"), &reads), Some((15, Set { schedule: "old", lease: LEASE })));
        assert_eq!(first_change(Some("new"), &reads), Some((31, Replace { schedule: "new", lease: LEASE })));
        assert_eq!(first_change(None, &reads), Some((31, Remove)));
        assert_eq!(
            [Some("new"), None].map(|own| DeclarationWatch::default().step(own, None, Millis(5))),
            [Set { schedule: "new", lease: LEASE }, Keep]
        );
    }

    #[test]
    fn a_short_lived_worker_replaces_an_expired_schedule() {
        assert_eq!(first_change(Some("new"), &[40]), Some((40, Replace { schedule: "new", lease: LEASE })));
    }

    #[test]
    fn a_removal_waits_one_lease_after_an_outage_or_a_restart() {
        let reads = [0, 5, 10, 40, 45, 50, 55, 60];
        assert_eq!(first_change(None, &reads), Some((60, Remove)));
        assert_eq!(first_change(None, &reads[3..]), Some((60, Remove)));
        assert_eq!(first_change(Some("old"), &reads), Some((40, Set { schedule: "old", lease: LEASE })));
    }
}
