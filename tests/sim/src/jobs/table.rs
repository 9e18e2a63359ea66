//! The waiting jobs, and the statements that lease them.

use std::collections::{BTreeMap, BTreeSet};

use handstamp_flow::waiting::{
    Candidate, DuePosition, KeyShare, LeaseStep, LeaseTransaction, LeasedRow, Page, Scan, ShareKey,
    ShareRows, Tenant, TenantLoad,
};
use handstamp_flow::{Millis, TenantPermits};

/// No job outlasts it, so the model renews none.
const LEASE: u64 = 30_000;
/// How many order keys of one tenant a scan lists, and how many rows a walk reads. Both are small, so that a short backlog exceeds them.
const SCANNED_KEYS: usize = 4;
const WALKED_ROWS: usize = 64;

/// Converts a time to the database's clock, which is well above zero.
pub(super) fn micros(time: u64) -> i64 {
    (time.cast_signed() + 1_000_000) * 1_000
}

#[derive(Clone, Debug)]
pub(super) struct Row {
    pub(super) id: i64,
    pub(super) key: ShareKey,
    pub(super) tenant: Option<Tenant>,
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
            tenant: None,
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
            ShareKey::Tenant(_) => unreachable!("a tenant is no key"),
        };
        LeasedRow {
            id: self.id,
            tenant: self.tenant.as_ref().map(Tenant::name),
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
    /// The untried rows and the retries, by their due times.
    by_due: [BTreeSet<DuePosition>; 2],
    /// The same for each tenant, and for the rows without one.
    by_tenant: BTreeMap<(Option<Tenant>, bool), BTreeSet<DuePosition>>,
    by_key: BTreeMap<ShareKey, BTreeSet<i64>>,
    pub(super) permits: BTreeMap<Tenant, TenantPermits>,
}

impl Table {
    pub(super) fn new(jobs: Vec<(u64, ShareKey, Option<Tenant>)>, dead_letters: Vec<(u64, u8)>) -> Self {
        let (mut table, mut ids) = (Self::default(), 1..);
        for ((due, key, tenant), id) in jobs.into_iter().zip(&mut ids) {
            table.insert(Row { tenant, ..Row::job(id, due, key) });
        }
        for (id, (due, partition)) in ids.zip(dead_letters) {
            table.insert(Row::dead_letter(id, due, partition));
        }
        table
    }

    fn insert(&mut self, row: Row) {
        self.by_due[usize::from(row.is_retry())].insert(row.position());
        self.by_tenant.entry((row.tenant.clone(), row.is_retry())).or_default().insert(row.position());
        self.by_key.entry(row.key.clone()).or_default().insert(row.id);
        self.rows.insert(row.id, row);
    }

    /// Returns a row, to change what no index has.
    pub(super) fn row(&mut self, id: i64) -> &mut Row {
        self.rows.get_mut(&id).expect("the job is open")
    }

    pub(super) fn close(&mut self, id: i64) -> Row {
        let row = self.rows.remove(&id).expect("a job closes once");
        self.by_due[usize::from(row.is_retry())].remove(&row.position());
        self.by_tenant.entry((row.tenant.clone(), row.is_retry())).or_default().remove(&row.position());
        self.by_key.entry(row.key.clone()).or_default().remove(&id);
        row
    }

    pub(super) fn reschedule(&mut self, id: i64, due: u64, is_taken: bool) {
        let row = self.close(id);
        self.insert(Row { due, is_taken, ..row });
    }

    pub(super) fn retry_at(&mut self, id: i64, due: u64, attempts: u32) {
        let row = self.close(id);
        self.insert(Row { due, is_taken: false, waits_since: due, attempts, ..row });
    }

    /// Passes the lease of a closed row to its successor, or begins one.
    pub(super) fn take(&mut self, now: u64, id: i64) {
        self.reschedule(id, now + LEASE, true);
    }

    /// Returns when the poller first sees a due row.
    pub(super) fn first_due(&self) -> Option<u64> {
        self.by_due.iter().filter_map(BTreeSet::first).map(|first| self.rows[&first.id].due).min()
    }

    fn of_key(&self, key: &ShareKey) -> impl Iterator<Item = &Row> {
        self.by_key.get(key).into_iter().flatten().map(|id| &self.rows[id])
    }

    /// Returns whether no open row must run before this one.
    pub(super) fn is_first(&self, row: &Row) -> bool {
        matches!(row.key, ShareKey::Unordered(_))
            || self.of_key(&row.key).next().is_some_and(|first| first.id == row.id)
    }

    /// Returns the rows of an index that follow a position, and are due.
    fn due<'a>(
        &'a self,
        index: &'a BTreeSet<DuePosition>,
        after: DuePosition,
        now: u64,
    ) -> impl DoubleEndedIterator<Item = &'a Row> {
        let end = DuePosition { micros: micros(now), id: i64::MAX }.max(after);
        index
            .range(after..=end)
            .filter(move |position| **position > after)
            .map(|position| &self.rows[&position.id])
    }

    fn scan(&self, now: u64, scan: Scan) -> Page {
        let (mut page, mut listed) = (Page { now_micros: micros(now), ..Page::default() }, BTreeMap::new());
        let is_listed = |row: &&Row| scan.is_retry || row.key != ShareKey::NONE || row.tenant.is_some();
        let index = &self.by_due[usize::from(scan.is_retry)];
        for row in self.due(index, scan.after, now).filter(is_listed).take(scan.limit) {
            (page.rows, page.last) = (page.rows + 1, row.position());
            let position = DuePosition { id: 0, ..row.position() };
            let keys: &mut BTreeSet<_> = listed.entry(&row.tenant).or_default();
            match &row.tenant {
                None if keys.insert(&row.key) => page.keys.push((position, row.key.clone())),
                Some(tenant) if keys.len() <= SCANNED_KEYS && keys.insert(&row.key) => {
                    let key = if keys.len() > SCANNED_KEYS { ShareKey::NONE } else { row.key.clone() };
                    page.tenant_keys.push((position, tenant.clone(), key));
                }
                _ => {}
            }
        }
        page
    }

    fn load(&self, now: u64, tenant: &Tenant) -> TenantLoad {
        let later = DuePosition { micros: micros(now), id: i64::MAX };
        let classes = [false, true].map(|is_retry| self.by_tenant.get(&(Some(tenant.clone()), is_retry)));
        let rows = classes.into_iter().flatten().flat_map(|index| index.range(later..));
        TenantLoad {
            running: rows.filter(|position| self.rows[&position.id].is_taken).count(),
            permits: TenantPermits {
                now: micros(now),
                ..self.permits.get(tenant).copied().unwrap_or_default()
            },
        }
    }

    fn find(&self, now: u64, share: &KeyShare) -> ShareRows {
        let candidate = |row: &Row| Candidate { position: row.position(), bytes: 1 };
        if let ShareKey::Ordered(_) = share.key {
            let first = self.of_key(&share.key).next();
            let due = first.filter(|row| row.due <= now && row.is_retry() == share.is_retry);
            return ShareRows {
                candidates: due.map(candidate).into_iter().collect(),
                is_busy: due.is_some() || first.is_some_and(|row| row.is_taken),
                tenant: first.and_then(|row| row.tenant.clone()),
                stopped_at: None,
            };
        }
        let Some(index) = self.by_tenant.get(&(share.tenant.clone(), share.is_retry)) else {
            return ShareRows::default();
        };
        let mut due =
            self.due(index, share.after, now).filter(|row| share.tenant.is_some() || row.key == share.key);
        let next = || if share.is_reversed { due.next_back() } else { due.next() };
        let read: Vec<_> = std::iter::from_fn(next)
            .take(share.tenant.as_ref().map_or(share.limit, |_| WALKED_ROWS))
            .collect();
        let runnable = read.iter().filter(|row| self.is_first(row)).take(share.limit);
        let candidates: Vec<_> = runnable.map(|row| candidate(row)).collect();
        let last =
            read.get(WALKED_ROWS - 1).filter(|_| share.tenant.is_some() && candidates.len() < share.limit);
        ShareRows { candidates, stopped_at: last.map(|row| row.position()), ..ShareRows::default() }
    }

    /// Executes a lease. Returns each leased row as it was before, followed by its successors.
    pub(super) fn lease(&mut self, now: u64, lease: &mut LeaseTransaction) -> Vec<Vec<Row>> {
        let mut step = lease.start();
        let ids = loop {
            step = match step {
                LeaseStep::Scan(scan) => lease.scanned(scan, self.scan(now, scan), Millis(0)),
                LeaseStep::FindNewest => {
                    let newest = self
                        .due(&self.by_due[0], DuePosition::default(), now)
                        .rfind(|row| row.key != ShareKey::NONE && self.is_first(row));
                    lease.found_newest(newest.map(|row| row.key.clone()))
                }
                LeaseStep::Admit(tenants) => {
                    lease.admitted(tenants.iter().map(|tenant| Some(self.load(now, tenant))).collect())
                }
                LeaseStep::Find(shares) => {
                    lease.found(shares.into_iter().map(|share| (self.find(now, &share), share)))
                }
                LeaseStep::Lease(ids) => break ids,
                LeaseStep::End => return Vec::new(),
            };
        };
        for (tenant, reserved) in lease.leased(ids.iter().map(|id| self.rows[id].as_leased())) {
            self.permits.entry(tenant).or_default().reserved = reserved;
        }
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
