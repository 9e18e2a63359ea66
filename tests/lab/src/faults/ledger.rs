use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use handstamp_tests::Record;
use rdkafka::Offset;

use super::defect::Defect;
use super::load::ACCOUNTS;
use super::worker::{ATTEMPTS, Deposit, HandlerFault};

/// The records written to a topic: the ground truth for the oracle.
#[derive(Debug)]
pub struct Ledger(Mutex<LedgerState>);

/// The ledger at one moment.
#[derive(Clone, Debug, Default)]
pub struct LedgerState {
    /// The events, indexed by number.
    pub events: Vec<Event>,
    /// The event of each offset, by partition.
    pub logs: Vec<Vec<usize>>,
    /// Records that follow an unacknowledged one, by partition and offset.
    pub ahead: BTreeMap<(i32, i64), usize>,
    /// Records that the broker did not acknowledge.
    pub unwritten: u64,
    /// Partition and offset of records that were deleted before any worker processed them.
    pub gone: BTreeSet<(i32, i64)>,
    /// Partition, offset and event of records that were applied and then lost to log truncation.
    pub truncated: BTreeSet<(i32, i64, usize)>,
    /// Valid events that were already reported as left parked, and so are not counted again as lost.
    pub left_parked: BTreeSet<usize>,
    /// Whether order is required only per account, which is the message key.
    pub keyed: bool,
}

/// An event. All of its records are identical.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    pub account: i64,
    pub amount: i64,
    pub fate: Fate,
}

/// An event's expected outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Applied, even if its handler fails at first.
    Applied(HandlerFault),
    /// A dead letter for each of its records, and no effect. After a rejection, the worker skips the copies instead.
    Parked(HandlerFault),
    /// Like `Parked`, because its records are unreadable.
    Unreadable(Defect),
    /// Applied, with exactly one dead letter, because its handler ends the transaction.
    Listed(HandlerFault),
    /// Neither applied nor parked, because it has no payload and its handler skips tombstones.
    Skipped,
}

impl Ledger {
    pub fn new(partitions: usize, keyed: bool) -> Self {
        Self(Mutex::new(LedgerState { logs: vec![Vec::new(); partitions], keyed, ..LedgerState::default() }))
    }

    /// Adds an event, and returns its number.
    ///
    /// One that stays parked gets an account of its own, because it may hold back the later events of its account.
    pub fn add(&self, mut event: Event) -> usize {
        let mut state = self.state();
        let number = state.events.len();
        if matches!(event.fate, Fate::Parked(_) | Fate::Unreadable(_)) {
            event.account = i64::try_from(number).expect("numbers fit") + ACCOUNTS.cast_signed();
        }
        state.events.push(event);
        number
    }

    pub fn event(&self, number: usize) -> Event {
        self.state().events[number]
    }

    /// Registers an acknowledged record. Only the lab writes to the topic, and without transactions, so offsets have no
    /// gaps. Acknowledgements from several producers can arrive in any order.
    pub fn written(&self, number: usize, partition: i32, offset: i64) {
        let mut state = self.state();
        let LedgerState { logs, ahead, .. } = &mut *state;
        let log = &mut logs[index(partition)];
        let mut end = i64::try_from(log.len()).expect("offsets fit");
        // The response to an earlier attempt was lost, so the broker confirms the record without its offset.
        let offset = if Offset::from_raw(offset) == Offset::Invalid { end } else { offset };
        let twice = offset < end || ahead.insert((partition, offset), number).is_some();
        assert!(!twice, "offset {offset} of partition {partition} was given twice");
        while let Some(number) = ahead.remove(&(partition, end)) {
            log.push(number);
            end += 1;
        }
    }

    /// Records another producer's events as found in the topic, in this order within each partition.
    pub fn found(&self, events: Vec<Event>, logs: Vec<Vec<usize>>) {
        let mut state = self.state();
        (state.events, state.logs) = (events, logs);
    }

    /// These records were deleted on purpose before any worker processed them.
    pub fn deleted(&self, partition: i32, offsets: Range<i64>) {
        self.state().gone.extend(offsets.map(|offset| (partition, offset)));
    }

    /// Records that the log now ends at `end`: the broker assigns the offsets from there to new records.
    pub fn truncate(&self, partition: i32, end: i64) {
        let mut state = self.state();
        let lost = state.logs[index(partition)].split_off(usize::try_from(end).expect("offsets fit"));
        state.truncated.extend((end..).zip(lost).map(|(offset, number)| (partition, offset, number)));
    }

    /// Records that these events were reported as left parked.
    pub fn left_parked(&self, events: impl IntoIterator<Item = usize>) {
        self.state().left_parked.extend(events);
    }

    pub fn not_written(&self) {
        self.state().unwritten += 1;
    }

    /// Returns each partition's end offset.
    pub fn ends(&self) -> Vec<i64> {
        self.state().logs.iter().map(|log| i64::try_from(log.len()).expect("offsets fit")).collect()
    }

    /// The events between two offsets that are known so far and must be processed.
    pub fn between(&self, partition: usize, from: i64, to: i64) -> Vec<(i64, usize, Event)> {
        let state = self.state();
        let log = &state.logs[partition];
        let records = (from..to).zip(log.iter().skip(usize::try_from(from).unwrap_or(usize::MAX)));
        let there = |(offset, _): &(i64, &usize)| {
            i32::try_from(partition).is_ok_and(|partition| !state.gone.contains(&(partition, *offset)))
        };
        records.filter(there).map(|(offset, number)| (offset, *number, state.events[*number])).collect()
    }

    pub fn snapshot(&self) -> LedgerState {
        self.state().clone()
    }

    fn state(&self) -> MutexGuard<'_, LedgerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LedgerState {
    /// Returns the ledger of a handler that applies every event with a payload, in partition order.
    pub fn without_failures(mut self) -> Self {
        for event in self.events.iter_mut().filter(|event| !event.fate.is_tombstone()) {
            event.fate = Fate::Applied(HandlerFault::None);
        }
        Self { keyed: false, ..self }
    }

    /// Returns the number of the event in a record.
    pub fn number_at(&self, partition: i32, offset: i64) -> Option<usize> {
        self.logs.get(usize::try_from(partition).ok()?)?.get(usize::try_from(offset).ok()?).copied()
    }
}

impl Event {
    /// A deposit that the handler applies on its first attempt.
    pub fn valid(account: i64) -> Self {
        Self { account, amount: 1, fate: Fate::Applied(HandlerFault::None) }
    }

    /// The payload of its records.
    pub fn payload(&self, number: usize) -> Option<Vec<u8>> {
        let trouble = match self.fate {
            Fate::Applied(trouble) | Fate::Parked(trouble) | Fate::Listed(trouble) => trouble,
            Fate::Skipped | Fate::PARKED_TOMBSTONE => return None,
            Fate::Unreadable(_) => HandlerFault::None,
        };
        let event = i64::try_from(number).expect("numbers fit");
        let deposit = Deposit { event, account: self.account, amount: self.amount, trouble };
        Some(serde_json::to_vec(&deposit).expect("numbers and strings"))
    }

    /// Builds a record of this event, to be written outside the load.
    pub fn record(&self, number: usize) -> Record {
        let record = self.payload(number).map_or_else(Record::tombstone, Record::new);
        let (record, id) = (record.key(self.account.to_string()), format!("event-{number}"));
        match self.fate {
            Fate::Unreadable(defect) => defect.corrupt(record, &id),
            _ => record.header("event_id", id),
        }
    }
}

impl Fate {
    /// What becomes of a tombstone under default options.
    pub const PARKED_TOMBSTONE: Self = Self::Unreadable(Defect::PayloadMissing);

    pub fn is_rejected(self) -> bool {
        self == Self::Parked(HandlerFault::Rejected)
    }

    pub fn is_tombstone(self) -> bool {
        matches!(self, Self::Skipped | Self::PARKED_TOMBSTONE)
    }

    /// Fails this many times, then succeeds.
    pub fn flaky(times: u32) -> Self {
        assert!(times < ATTEMPTS, "it would be parked");
        Self::Applied(HandlerFault::Fails(times))
    }
}

pub fn index(partition: i32) -> usize {
    usize::try_from(partition).expect("partitions are numbered from 0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_logged_once_earlier_ones_are_acknowledged() {
        let ledger = Ledger::new(1, false);
        ledger.written(7, 0, 1);
        assert_eq!(ledger.ends(), [0]);
        ledger.written(5, 0, 0);
        assert_eq!(ledger.snapshot().logs, [[5, 7]]);
    }
}
