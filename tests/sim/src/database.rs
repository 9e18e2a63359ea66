use std::collections::{BTreeMap, BTreeSet};

use handstamp_flow::{
    ClaimStatus, ClaimedRow, Fingerprint, Millis, NextOffset, Offset, Offsets, OutOfOrderOffsets, Restarts,
    SavedResult, TopicPartition,
};

use super::kafka::{Payload, TopicId};
use super::locks::Lock;
use super::state::{
    DeadLetter, Effect, Key, OrderKey, ProcessId, Row, RowConflict, State, StoredPayload, Tracked, consumer,
    key,
};

/// A model of the database: committed state, open transactions and their locks.
#[derive(Debug, Default)]
pub(super) struct Database {
    pub(super) state: State,
    pub(super) down_until: Millis,
    backup: State,
    transactions: BTreeMap<TransactionId, Transaction>,
    next: TransactionId,
}

pub(super) type TransactionId = u64;

/// A transaction's uncommitted writes and locks.
#[derive(Clone, Debug, Default)]
pub(super) struct Transaction {
    /// The inserted keys. They stay locked until the transaction ends, even if their claims are released.
    locked: BTreeSet<Key>,
    keys: BTreeMap<Key, StoredPayload>,
    /// The claim statement's snapshot, which stays fixed while it waits for a lock.
    snapshot: Option<ClaimSnapshot>,
    pub(super) effects: Vec<Effect>,
    pub(super) dead_letters: Vec<DeadLetter>,
    /// The Kafka keys that this transaction blocks or confirms as blocked. They stay locked until it ends.
    blocked: BTreeMap<OrderKey, BTreeSet<DeadLetter>>,
    pub(super) progress: BTreeMap<TopicPartition, Row>,
    condition: Condition,
    locks: BTreeSet<Lock>,
}

#[derive(Clone, Debug)]
struct ClaimSnapshot {
    rows: Vec<Option<Row>>,
    /// Whether each record has a dead letter.
    parked: Vec<bool>,
    blocked: Vec<bool>,
}

/// One record in a claim request.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClaimItem {
    /// The index of its partition in the request.
    pub(super) part: usize,
    pub(super) offset: Offset,
    /// The event id, or `None` if the record has no key.
    pub(super) event: Option<u64>,
    pub(super) payload: Payload,
    /// The Kafka key, if records are ordered by key.
    pub(super) order: Option<u64>,
    /// Whether it is to be applied under its key.
    pub(super) applies: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Condition {
    #[default]
    Active,
    /// A statement failed, so COMMIT will silently roll back.
    Aborted,
    /// The handler ended the transaction, so later statements autocommit.
    Ended,
}

/// An update of a progress row, and its preconditions.
#[derive(Clone, Debug)]
pub(super) struct Tracking {
    pub(super) tp: TopicPartition,
    pub(super) tracked: Option<Tracked>,
    pub(super) watermark: NextOffset,
    pub(super) acknowledged: NextOffset,
    pub(super) ahead: OutOfOrderOffsets,
    /// The highest allowed value of `passed`.
    pub(super) ceiling: Option<Offset>,
    /// The offsets that no other worker may have processed.
    pub(super) applied: Offsets,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    Blocked,
    Passed,
    WentBack,
    Superseded,
    /// Another worker has processed the record since the claim.
    Overtaken,
    /// The handler swallows a statement's error.
    Aborted,
    /// The handler ended the transaction.
    Ended,
}

impl Database {
    pub(super) fn begin(&mut self) -> TransactionId {
        self.next += 1;
        self.transactions.insert(self.next, Transaction::default());
        self.next
    }

    /// Returns whether the transaction's connection is still open.
    pub(super) fn is_open(&self, id: TransactionId) -> bool {
        self.transactions.contains_key(&id)
    }

    /// Claims keys in sorted order. Returns `None` when blocked by a lock, keeping the keys claimed so far.
    pub(super) fn claim(
        &mut self,
        id: TransactionId,
        parts: &[Tracking],
        items: &[ClaimItem],
    ) -> Option<(Vec<ClaimStatus>, Vec<Option<ClaimedRow>>)> {
        // All partitions belong to one consumer, and so have the same keys.
        let tp = parts[0].tp;
        let snapshot = self.transaction(id).snapshot.clone().unwrap_or_else(|| self.snapshot(parts, items));
        self.transaction_mut(id).snapshot = Some(snapshot.clone());
        let ClaimSnapshot { rows, parked, blocked } = snapshot;
        let keyed = items.iter().zip(&parked).filter(|(_, parked)| !**parked);
        let keyed = keyed.filter_map(|(item, _)| Some((key(tp, item.event?), item)));
        let mut keys: BTreeMap<Key, StoredPayload> = BTreeMap::new();
        for (key, item) in keyed {
            let stored = keys.entry(key).or_default();
            *stored = stored.or_else(|| item.applies.then_some(item.payload));
        }
        for (key, payload) in keys {
            if self.others(id).any(|other| other.locked.contains(&key)) {
                return None;
            }
            if !self.state.inbox.contains_key(&key) {
                let transaction = self.transaction_mut(id);
                transaction.locked.insert(key);
                transaction.keys.insert(key, payload);
            }
        }
        let new = &self.transaction(id).keys;
        let stored_payload = |event| self.state.inbox.get(&key(tp, event)).copied().flatten();
        let statuses = items.iter().zip(parked).zip(blocked).map(|((item, parked), blocked)| ClaimStatus {
            inserted: item.event.is_some_and(|event| new.contains_key(&key(tp, event))),
            parked,
            ahead: rows[item.part].as_ref().is_some_and(|row| row.ahead.contains(&item.offset.0)),
            expired: item.event.is_some_and(|event| self.state.is_expired(tp, event)),
            blocked,
            fingerprint: item.event.and_then(stored_payload).map(|raw| Fingerprint::new(raw, None)),
            version: None,
            other_version: None,
            answer: None,
        });
        let statuses: Vec<_> = statuses.collect();
        let rows = rows.iter().zip(parts).map(|(row, part)| {
            let row = row.as_ref()?;
            Some(ClaimedRow { next: row.next, passed: row.passed, lost_ahead: !row.has(&part.ahead.relied) })
        });
        Some((statuses, rows.collect()))
    }

    fn snapshot(&self, parts: &[Tracking], items: &[ClaimItem]) -> ClaimSnapshot {
        let rows: Vec<_> = parts.iter().map(|part| self.state.row(part.tp, part.tracked)).collect();
        let parked = items.iter().map(|ClaimItem { part, offset, .. }| {
            let tp = parts[*part].tp;
            let past = rows[*part].as_ref().filter(|row| row.is_past(*offset));
            let letter = past.map(|row| (tp, row.tracked.topic, *offset));
            letter.is_some_and(|letter| {
                self.state.dead_letters.contains(&letter) || self.state.in_doubt.contains(&letter)
            })
        });
        let parked = parked.collect();
        let waits = |order: u64| self.state.blocked.contains_key(&(consumer(parts[0].tp), order));
        let blocked = items.iter().map(|item| item.order.is_some_and(waits)).collect();
        ClaimSnapshot { rows, parked, blocked }
    }

    /// Writes a handler's effect, or returns `false` if the transaction is aborted. Writes after the handler ends its
    /// transaction would autocommit; no guarantee covers them, so the model discards them.
    pub(super) fn apply(&mut self, id: TransactionId, effect: Effect) -> bool {
        let transaction = self.transaction_mut(id);
        if transaction.condition == Condition::Active {
            transaction.effects.push(effect);
        }
        transaction.condition != Condition::Aborted
    }

    /// Takes a lock until the transaction ends. Returns `false` if another transaction holds it.
    pub(super) fn lock(&mut self, id: TransactionId, lock: Lock) -> bool {
        let is_free = !self.others(id).any(|other| other.locks.contains(&lock));
        if is_free && !self.is_ended(id) {
            self.transaction_mut(id).locks.insert(lock);
        }
        is_free
    }

    /// Returns whether the handler has ended the transaction.
    pub(super) fn is_ended(&self, id: TransactionId) -> bool {
        self.transaction(id).condition == Condition::Ended
    }

    /// Aborts the transaction, as a failed statement does even if the handler swallows the error.
    pub(super) fn abort(&mut self, id: TransactionId) {
        let transaction = self.transaction_mut(id);
        if transaction.condition == Condition::Active {
            transaction.condition = Condition::Aborted;
        }
    }

    /// Simulates a COMMIT by the handler, and returns the committed writes. These include the keys of records that it
    /// has not handled yet.
    pub(super) fn commit_inside(&mut self, id: TransactionId) -> Transaction {
        let ended = Transaction { condition: Condition::Ended, ..Transaction::default() };
        let mut written = std::mem::replace(self.transaction_mut(id), ended);
        // These dead letters commit without progress, so their records are redelivered. They stay listed whatever the
        // outcome.
        self.state.in_doubt.extend(std::mem::take(&mut written.dead_letters));
        let applied: BTreeSet<_> = written.effects.iter().map(|effect| key(effect.tp, effect.id)).collect();
        self.state.unapplied_keys.extend(written.keys.keys().filter(|key| !applied.contains(*key)));
        self.persist(written)
    }

    /// Simulates a ROLLBACK by the handler.
    pub(super) fn roll_back_inside(&mut self, id: TransactionId) {
        *self.transaction_mut(id) = Transaction { condition: Condition::Ended, ..Transaction::default() };
    }

    /// Releases a claim. Transactions that wait for the key's lock keep waiting.
    pub(super) fn release_claim(&mut self, id: TransactionId, key: Key) {
        self.transaction_mut(id).keys.remove(&key);
    }

    /// Writes a dead letter. Returns `false` when blocked by a lock.
    pub(super) fn park(&mut self, id: TransactionId, letter: DeadLetter) -> bool {
        if self.others(id).any(|other| other.dead_letters.contains(&letter)) {
            return false;
        }
        self.transaction_mut(id).dead_letters.push(letter);
        true
    }

    /// Blocks a Kafka key behind a dead letter. With `behind`, does so only if the key is still blocked. Returns
    /// whether the key is blocked, or `None` while waiting for a lock.
    pub(super) fn block_order(
        &mut self,
        id: TransactionId,
        order: OrderKey,
        letter: DeadLetter,
        behind: bool,
    ) -> Option<bool> {
        if self.others(id).any(|other| other.blocked.contains_key(&order)) {
            return None;
        }
        let is_blocked = |blocked: &BTreeMap<OrderKey, _>| blocked.contains_key(&order);
        if behind && !is_blocked(&self.state.blocked) && !is_blocked(&self.transaction(id).blocked) {
            return Some(false);
        }
        self.transaction_mut(id).blocked.entry(order).or_default().insert(letter);
        Some(true)
    }

    /// Unblocks a Kafka key, as resolving its last dead letter does. Returns `false` if it is locked or not blocked.
    pub(super) fn release(&mut self, order: OrderKey) -> bool {
        let locked = self.others(0).any(|other| other.blocked.contains_key(&order));
        !locked && self.state.blocked.remove(&order).is_some()
    }

    pub(super) fn guard(&mut self, id: TransactionId, tracking: &Tracking) -> Guard {
        match self.transaction(id).condition {
            Condition::Aborted => return Guard::Aborted,
            Condition::Ended => return Guard::Ended,
            Condition::Active if self.is_locked(id, tracking.tp) => return Guard::Blocked,
            Condition::Active => {}
        }
        let &Tracking { tp, tracked, watermark, acknowledged, ceiling, .. } = tracking;
        let Tracking { ahead, applied, .. } = tracking;
        let row = match self.state.checked(tp, tracked, acknowledged, &ahead.relied) {
            Ok(row) => row,
            Err(RowConflict::WentBack) => return Guard::WentBack,
            Err(RowConflict::Superseded) => return Guard::Superseded,
        };
        let is_applied = |offset: &i64| applied.contains(Offset(*offset));
        if ceiling.is_some_and(|offset| offset.next() <= row.passed) || row.ahead.iter().any(is_applied) {
            return Guard::Overtaken;
        }
        self.transaction_mut(id).progress.insert(tp, row.raised(watermark, &ahead.added));
        Guard::Passed
    }

    /// Executes COMMIT, and returns the committed writes. An aborted or ended transaction reports no error.
    pub(super) fn commit(&mut self, id: TransactionId) -> Transaction {
        let written = self.transactions.remove(&id).unwrap_or_default();
        if written.condition == Condition::Aborted { Transaction::default() } else { self.persist(written) }
    }

    fn persist(&mut self, written: Transaction) -> Transaction {
        self.state.inbox.extend(written.keys.clone());
        for effect in &written.effects {
            self.state.wrote(*effect);
        }
        self.state.dead_letters.extend(&written.dead_letters);
        for (order, dead_letters) in &written.blocked {
            self.state.blocked.entry(*order).or_default().extend(dead_letters);
        }
        self.state.progress.extend(written.progress.clone());
        written
    }

    pub(super) fn roll_back(&mut self, id: TransactionId) {
        self.transactions.remove(&id);
    }

    /// Saves one progress row. Returns `None` while it is locked.
    pub(super) fn save(&mut self, tracking: &Tracking) -> Option<SavedResult> {
        let &Tracking { tp, tracked, watermark, acknowledged, ref ahead, .. } = tracking;
        if self.is_locked(0, tp) {
            return None;
        }
        Some(match self.state.checked(tp, tracked, acknowledged, &ahead.relied) {
            Ok(row) => {
                self.state.progress.insert(tp, row.raised(watermark, &ahead.added));
                SavedResult::Ok
            }
            Err(RowConflict::WentBack) => SavedResult::WentBack,
            Err(RowConflict::Superseded) => SavedResult::Superseded,
        })
    }

    pub(super) fn crash(&mut self, until: Millis) {
        self.transactions.clear();
        self.down_until = until;
    }

    pub(super) fn back_up(&mut self) {
        self.backup = self.state.clone();
    }

    pub(super) fn restore(&mut self) {
        self.transactions.clear();
        self.state = self.backup.clone();
    }

    /// Returns the progress row, creating it if necessary.
    pub(super) fn ensure_row(&mut self, tp: TopicPartition, topic: TopicId) -> Row {
        self.state.progress.entry(tp).or_insert_with(|| Row::new(topic)).clone()
    }

    /// Persists a progress row's crash-loop state. Returns `false` while the row is locked.
    pub(super) fn save_restarts(
        &mut self,
        tp: TopicPartition,
        tracked: Option<Tracked>,
        restarts: Restarts,
        process: ProcessId,
    ) -> bool {
        if self.is_locked(0, tp) {
            return false;
        }
        if let Some(row) = self.state.progress.get_mut(&tp).filter(|row| Some(row.tracked) == tracked) {
            row.restarts = restarts;
            row.handled_by = restarts.is_handled.then_some(process);
        }
        true
    }

    /// Simulates `progress reset`, which keeps the processed offsets unless the topic was recreated. Returns `false`
    /// while the row is locked.
    pub(super) fn reset(&mut self, tp: TopicPartition, topic: TopicId, next: NextOffset) -> bool {
        if self.is_locked(0, tp) {
            return false;
        }
        let row = self.state.progress.entry(tp).or_insert_with(|| Row::new(topic));
        if row.tracked.topic != topic {
            *row = Row { tracked: Tracked { topic, ..row.tracked }, ..Row::new(topic) };
        }
        row.reset(next);
        row.tracked.incarnation += 1;
        true
    }

    fn transaction(&self, id: TransactionId) -> &Transaction {
        &self.transactions[&id]
    }

    fn transaction_mut(&mut self, id: TransactionId) -> &mut Transaction {
        self.transactions.get_mut(&id).expect("checked to be open")
    }

    fn others(&self, id: TransactionId) -> impl Iterator<Item = &Transaction> {
        self.transactions.iter().filter(move |(other, _)| **other != id).map(|(_, transaction)| transaction)
    }

    fn is_locked(&self, id: TransactionId, tp: TopicPartition) -> bool {
        self.others(id).any(|other| other.progress.contains_key(&tp))
    }
}
