//! The waiting jobs, and the statements that lease them.

use std::collections::{BTreeMap, BTreeSet};

use handstamp_flow::Millis;
use handstamp_flow::waiting::{
    Candidate, DuePosition, KeyShare, LeaseStep, LeaseTransaction, LeasedRow, Page, Scan, ShareKey, ShareRows,
};

/// No job outlasts it, so the model renews none.
const LEASE: u64 = 30_000;

/// Converts a time to the database's clock, which is well above zero.
pub(super) fn micros(time: u64) -> i64 {
    (time.cast_signed() + 1_000_000) * 1_000
}

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) id: i64,
    pub(super) key: ShareKey,
    /// Set if it is the dead letter of a Kafka record.
    pub(super) partition: Option<u8>,
    pub(super) due: u64,
    /// Since when it has waited for a call. A lease that is given back does not change this.
    pub(super) waits_since: u64,
    pub(super) attempts: u32,
    pub(super) is_taken: bool,
    pub(super) was_parked: bool,
    /// Its external calls that may have acted.
    pub(super) open_calls: u32,
}

impl Row {
    fn job(id: i64, due: u64, key: ShareKey) -> Self {
        Self {
            id,
            key,
            partition: None,
            due,
            waits_since: due,
            attempts: 0,
            is_taken: false,
            was_parked: false,
            open_calls: 0,
        }
    }

    /// It uses the share of its partition.
    fn dead_letter(id: i64, due: u64, partition: u8) -> Self {
        let key = ShareKey::Unordered(1_000 + i32::from(partition));
        Self { partition: Some(partition), attempts: 1, was_parked: true, ..Self::job(id, due, key) }
    }

    pub(super) fn as_leased(&self) -> LeasedRow<'_> {
        let (order_key, key_hash) = match &self.key {
            ShareKey::Ordered(key) => (Some(key.as_slice()), None),
            ShareKey::Unordered(hash) => (None, (self.key != ShareKey::NONE).then_some(*hash)),
        };
        LeasedRow {
            order_key,
            key_hash,
            attempts: self.attempts,
            was_tried: self.is_retry(),
            is_stored: !self.was_parked,
            was_parked: self.was_parked,
            was_abandoned: self.is_taken,
        }
    }

    pub(super) fn is_retry(&self) -> bool {
        self.attempts > 0
    }

    fn position(&self) -> DuePosition {
        DuePosition { micros: micros(self.due), id: self.id }
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) rows: BTreeMap<i64, Row>,
    by_due: BTreeSet<(u64, i64)>,
}

impl Table {
    pub(super) fn new(jobs: Vec<(u64, ShareKey)>, dead_letters: Vec<(u64, u8)>) -> Self {
        let mut ids = 1..;
        let mut rows: BTreeMap<_, _> =
            jobs.into_iter().zip(&mut ids).map(|((due, key), id)| (id, Row::job(id, due, key))).collect();
        for (id, (due, partition)) in ids.zip(dead_letters) {
            rows.insert(id, Row::dead_letter(id, due, partition));
        }
        Self { by_due: rows.values().map(|row| (row.due, row.id)).collect(), rows }
    }

    pub(super) fn row(&mut self, id: i64) -> &mut Row {
        self.rows.get_mut(&id).expect("the job is open")
    }

    pub(super) fn close(&mut self, id: i64) {
        let row = self.rows.remove(&id).expect("a job closes once");
        self.by_due.remove(&(row.due, id));
    }

    pub(super) fn reschedule(&mut self, id: i64, due: u64, is_taken: bool) {
        self.by_due.remove(&(self.rows[&id].due, id));
        self.by_due.insert((due, id));
        let row = self.row(id);
        (row.due, row.is_taken) = (due, is_taken);
    }

    pub(super) fn retry_at(&mut self, id: i64, due: u64, attempts: u32) {
        self.reschedule(id, due, false);
        let row = self.row(id);
        (row.waits_since, row.attempts) = (due, attempts);
    }

    /// Passes the lease of a closed row to its successor, or begins one.
    pub(super) fn take(&mut self, now: u64, id: i64) {
        self.reschedule(id, now + LEASE, true);
    }

    /// Returns when the poller first sees a due row.
    pub(super) fn first_due(&self) -> Option<u64> {
        self.by_due.first().map(|(due, _)| *due)
    }

    fn of_key(&self, key: &ShareKey) -> impl Iterator<Item = &Row> {
        self.rows.values().filter(move |row| row.key == *key)
    }

    /// Returns whether no open row must run before this one.
    pub(super) fn is_first(&self, row: &Row) -> bool {
        matches!(row.key, ShareKey::Unordered(_))
            || self.of_key(&row.key).next().is_some_and(|first| first.id == row.id)
    }

    fn due(&self, now: u64, is_retry: bool) -> impl DoubleEndedIterator<Item = &Row> {
        self.by_due
            .range(..(now + 1, 0))
            .map(|(_, id)| &self.rows[id])
            .filter(move |row| row.is_retry() == is_retry)
    }

    fn scan(&self, now: u64, scan: Scan) -> Page {
        let mut page = Page { now_micros: micros(now), ..Page::default() };
        let is_listed =
            |row: &&Row| (scan.is_retry || row.key != ShareKey::NONE) && row.position() > scan.after;
        for row in self.due(now, scan.is_retry).filter(is_listed) {
            page.rows += 1;
            if page.keys.iter().all(|(_, key)| *key != row.key) {
                page.keys.push((DuePosition { id: 0, ..row.position() }, row.key.clone()));
            }
        }
        page
    }

    fn find(&self, now: u64, share: &KeyShare) -> ShareRows {
        let candidate = |row: &Row| Candidate { position: row.position(), bytes: 1 };
        if let ShareKey::Ordered(_) = share.key {
            let first = self.of_key(&share.key).next();
            let due = first.filter(|row| row.due <= now && row.is_retry() == share.is_retry);
            let is_busy = due.is_some() || first.is_some_and(|row| row.is_taken);
            return ShareRows { candidates: due.map(candidate).into_iter().collect(), is_busy };
        }
        let mut due =
            self.due(now, share.is_retry).filter(|row| row.key == share.key && row.position() > share.after);
        let next = || if share.is_reversed { due.next_back() } else { due.next() };
        ShareRows {
            candidates: std::iter::from_fn(next).take(share.limit).map(candidate).collect(),
            is_busy: false,
        }
    }

    /// Executes a lease. Returns each leased row as it was before, followed by its successors.
    pub(super) fn lease(&mut self, now: u64, lease: &mut LeaseTransaction) -> Vec<Vec<Row>> {
        let mut step = lease.start();
        let ids = loop {
            step = match step {
                LeaseStep::Scan(scan) => lease.scanned(scan, self.scan(now, scan), Millis(0)),
                LeaseStep::FindNewest => {
                    let newest =
                        self.due(now, false).rfind(|row| row.key != ShareKey::NONE && self.is_first(row));
                    lease.found_newest(newest.map(|row| row.key.clone()))
                }
                LeaseStep::Find(shares) => {
                    lease.found(shares.into_iter().map(|share| (self.find(now, &share), share)))
                }
                LeaseStep::Lease(ids) => break ids,
                LeaseStep::End => return Vec::new(),
            };
        };
        lease.leased(ids.iter().map(|id| self.rows[id].as_leased()));
        let mut chains: Vec<_> = ids.iter().map(|id| vec![self.rows[id].clone()]).collect();
        let growing = chains.iter_mut().filter(|chain| {
            let head = chain[0].as_leased();
            head.order_key.is_some_and(|key| lease.may_read_ahead(key, head))
        });
        let growing: Vec<_> = growing.collect();
        let each = lease.successors(growing.len());
        for chain in growing {
            let successors = self.of_key(&self.rows[&chain[0].id].key).skip(1);
            chain.extend(successors.take_while(|row| row.due <= now).take(each).cloned());
        }
        for id in ids {
            self.take(now, id);
        }
        chains
    }
}
