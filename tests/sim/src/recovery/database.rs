//! The open dead letters, and the application's tables.

use std::collections::{BTreeMap, BTreeSet};

use handstamp_flow::waiting::{Candidate, DuePosition, KeyShare, Page, Scan, ShareKey, ShareRows};
use handstamp_flow::{Build, Millis, Prospect, RetrySchedule};

use super::handlers::Handlers;
use super::scenario::{MessageId, Scenario};

const SCHEDULE: RetrySchedule = RetrySchedule { window: Millis(86_400_000) };
const LEASE: u64 = 10_000;

/// Converts a time to the database's clock, which is well above zero.
fn micros(time: u64) -> i64 {
    (time.cast_signed() + 1_000_000) * 1_000
}

pub(super) fn share_key(scenario: &Scenario, id: MessageId) -> ShareKey {
    if scenario.holds_keys() {
        ShareKey::Ordered(scenario.key(id).to_be_bytes().into())
    } else {
        ShareKey::Unordered(scenario.partition(id).cast_signed())
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Letter {
    pub(super) failures: i32,
    /// When it was first parked for a failure. `None` if it is only blocked.
    pub(super) failed_at: Option<u64>,
    pub(super) due: u64,
    pub(super) leased_by: Option<u32>,
    /// The build that cannot read it.
    pub(super) failed_build: Option<Build>,
}

impl Letter {
    fn due(&self, id: MessageId, now: u64, is_retry: bool) -> Option<DuePosition> {
        let is_due = self.leased_by.is_none() && self.due <= now && self.failed_at.is_some() == is_retry;
        is_due.then(|| DuePosition { micros: micros(self.due), id })
    }
}

#[derive(Debug, Default)]
pub(super) struct Database {
    pub(super) letters: BTreeMap<MessageId, Letter>,
    pub(super) handlers: Handlers,
    /// The messages whose call may have acted.
    pub(super) in_doubt: BTreeSet<MessageId>,
    pub(super) slowed_build: Option<Build>,
}

impl Database {
    /// Returns whether the inbox treats a record as a duplicate.
    pub(super) fn is_processed(&self, id: MessageId) -> bool {
        !self.handlers.unapplied.contains(&id) || self.letters.contains_key(&id)
    }

    /// Returns the dead letters that hold a message's key.
    pub(super) fn holding(&self, scenario: &Scenario, message: MessageId) -> impl Iterator<Item = MessageId> {
        let earlier = self.letters.range(..message).map(|(id, _)| *id);
        earlier.filter(move |id| scenario.holds_keys() && scenario.key(*id) == scenario.key(message))
    }

    /// Postpones the retries of a message's unit that no worker has leased.
    pub(super) fn back_off_unit(&mut self, scenario: &Scenario, message: MessageId, until: u64) {
        for (id, letter) in &mut self.letters {
            if scenario.unit(*id) == scenario.unit(message)
                && letter.failed_at.is_some()
                && letter.leased_by.is_none()
            {
                letter.due = letter.due.max(until);
            }
        }
    }

    /// Records a failure and schedules the next retry, unless the message has been applied meanwhile.
    pub(super) fn park(&mut self, now: u64, id: MessageId) {
        if self.handlers.unapplied.contains(&id) {
            let letter = self.letters.entry(id).or_default();
            letter.failures += 1;
            let age = Millis(now - *letter.failed_at.get_or_insert(now));
            letter.due = now + SCHEDULE.delay(age).expect("a run is shorter than the schedule").0;
        }
    }

    /// Parks a message without a retry. One that holds nothing and cannot apply is left to a person.
    pub(super) fn refuse(
        &mut self,
        scenario: &Scenario,
        now: u64,
        id: MessageId,
        prospect: Prospect,
        build: Build,
    ) {
        let rule = scenario.hold_rule();
        if prospect == Prospect::Hopeless && !rule.holds(prospect) {
            self.handlers.unapplied.remove(&id);
            self.letters.remove(&id);
        } else {
            let letter = self.letters.entry(id).or_default();
            let failed_build = rule.awaits_deploy(prospect).then_some(build);
            *letter = Letter {
                failures: letter.failures + 1,
                failed_at: Some(now),
                due: u64::MAX,
                failed_build,
                ..*letter
            };
        }
    }

    /// Schedules the dead letters of the builds that no longer run.
    pub(super) fn release(&mut self, now: u64, fleet: &[Option<Build>]) {
        let is_replaced =
            |letter: &&mut Letter| letter.failed_build.is_some_and(|build| build.is_replaced(fleet));
        self.letters.values_mut().filter(is_replaced).for_each(|letter| letter.due = letter.due.min(now));
    }

    /// Returns the due dead letters that were tried before, or those that were not, in the order of their due times.
    fn due(&self, now: u64, is_retry: bool) -> Vec<DuePosition> {
        let mut due: Vec<_> =
            self.letters.iter().filter_map(|(id, letter)| letter.due(*id, now, is_retry)).collect();
        due.sort_unstable();
        due
    }

    pub(super) fn scan(&self, scenario: &Scenario, now: u64, scan: Scan) -> Page {
        let mut rows = self.due(now, scan.is_retry);
        rows.retain(|row| *row > scan.after);
        // An incident leaves hundreds of rows blocked for hours.
        if scenario.incident.is_some() && scenario.holds_keys() {
            let mut keys = BTreeSet::new();
            let firsts: Vec<_> = self.letters.keys().filter(|id| keys.insert(scenario.key(**id))).collect();
            rows.retain(|row| firsts.binary_search(&&row.id).is_ok());
        }
        let before = |row: &DuePosition| (DuePosition { id: -1, ..*row }, share_key(scenario, row.id));
        Page {
            keys: rows.iter().map(before).collect(),
            rows: rows.len(),
            now_micros: micros(now),
            ..Page::default()
        }
    }

    /// Returns the dead letters that a share may lease.
    pub(super) fn share(&self, scenario: &Scenario, now: u64, share: &KeyShare) -> ShareRows {
        let (rows, is_busy) = if let ShareKey::Ordered(key) = &share.key {
            let key = u32::from_be_bytes(key[..].try_into().expect("it is a message's key"));
            let first = self.letters.iter().find(|(id, _)| scenario.key(**id) == key);
            let rows = Vec::from_iter(first.and_then(|(id, letter)| letter.due(*id, now, share.is_retry)));
            let is_busy = !rows.is_empty() || first.is_some_and(|(_, letter)| letter.leased_by.is_some());
            (rows, is_busy)
        } else {
            let mut rows = self.due(now, share.is_retry);
            rows.retain(|row| share_key(scenario, row.id) == share.key && *row > share.after);
            rows.truncate(share.limit);
            (rows, false)
        };
        ShareRows {
            candidates: rows.into_iter().map(|position| Candidate { position, bytes: 0 }).collect(),
            is_busy,
            ..ShareRows::default()
        }
    }

    /// Leases a dead letter and up to this many that it blocks. Returns each, and whether it has failed before.
    pub(super) fn lease(
        &mut self,
        scenario: &Scenario,
        worker: u32,
        first: MessageId,
        successors: usize,
    ) -> Vec<(MessageId, bool)> {
        let chain =
            self.letters.range_mut(first..).filter(|(id, _)| scenario.key(**id) == scenario.key(first));
        let chain = chain.take_while(|(id, letter)| {
            **id == first || (letter.failed_at.is_none() && letter.leased_by.is_none())
        });
        let lease = |(id, letter): (&MessageId, &mut Letter)| {
            letter.leased_by = Some(worker);
            (*id, letter.failed_at.is_some())
        };
        chain.take(1 + successors).map(lease).collect()
    }

    /// Lets the leases of a killed worker expire.
    pub(super) fn abandon(&mut self, now: u64, worker: u32) {
        for letter in self.letters.values_mut().filter(|letter| letter.leased_by == Some(worker)) {
            letter.leased_by = None;
            letter.due = now + LEASE;
        }
    }
}
