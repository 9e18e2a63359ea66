//! The open dead letters, and the application's tables.

use std::collections::BTreeMap;

use handstamp_flow::waiting::{Candidate, DuePosition, KeyShare, Page, Scan, ShareKey, ShareRows};
use handstamp_flow::{Millis, RetrySchedule};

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
}

#[derive(Debug, Default)]
pub(super) struct Database {
    pub(super) letters: BTreeMap<MessageId, Letter>,
    pub(super) handlers: Handlers,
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

    /// Returns the due dead letters that were tried before, or those that were not, in the order of their due times.
    fn due(&self, now: u64, is_retry: bool) -> Vec<DuePosition> {
        let due = self.letters.iter().filter(|(_, letter)| {
            letter.leased_by.is_none() && letter.due <= now && letter.failed_at.is_some() == is_retry
        });
        let mut due: Vec<_> =
            due.map(|(id, letter)| DuePosition { micros: micros(letter.due), id: *id }).collect();
        due.sort_unstable();
        due
    }

    pub(super) fn scan(&self, scenario: &Scenario, now: u64, scan: Scan) -> Page {
        let mut rows = self.due(now, scan.is_retry);
        rows.retain(|row| *row > scan.after);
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
        let mut rows = self.due(now, share.is_retry);
        rows.retain(|row| share_key(scenario, row.id) == share.key);
        let is_busy = if let ShareKey::Ordered(_) = share.key {
            let first = self.letters.iter().find(|(id, _)| share_key(scenario, **id) == share.key);
            rows.retain(|row| first.is_some_and(|(id, _)| *id == row.id));
            !rows.is_empty() || first.is_some_and(|(_, letter)| letter.leased_by.is_some())
        } else {
            rows.retain(|row| *row > share.after);
            rows.truncate(share.limit);
            false
        };
        ShareRows {
            candidates: rows.into_iter().map(|position| Candidate { position, bytes: 0 }).collect(),
            is_busy,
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
