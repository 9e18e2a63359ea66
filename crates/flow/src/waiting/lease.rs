//! Chooses the statements of one transaction that finds and leases waiting rows.

use std::collections::VecDeque;

use super::round_robin::ShareResult;
use super::search::WaitingSearch;
use super::turns::Turns;
use super::{DuePosition, KeyShare, Page, Scan, ShareKey, Tenant, TenantLimits, TenantLoad};
use crate::Millis;
use crate::poll::IdFloors;

/// The most payload that one statement leases or reads ahead: a quarter of what a scheduler buffers.
pub const MAX_LEASE_BYTES: i64 = 8 << 20;
/// A slow handler leases rarely, so each lease scans a long way. The next one continues the scan.
const MAX_SCAN_TIME: Millis = Millis(500);

/// A waiting row, as it was before its lease.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they come from different columns")]
pub struct LeasedRow<'a> {
    pub id: i64,
    /// Set if it takes its tenant's turns.
    pub tenant: Option<&'a [u8]>,
    pub order_key: Option<&'a [u8]>,
    /// The hash of its key, if that orders nothing.
    pub key_hash: Option<i32>,
    pub attempts: u32,
    pub was_tried: bool,
    /// Whether it is a job or a stored message that has never been parked.
    pub is_stored: bool,
    /// Whether it was parked for a failure of its own.
    pub was_parked: bool,
    /// Whether a worker died with it.
    pub was_abandoned: bool,
}

/// How much one lease may take.
#[derive(Clone, Debug, Default)]
pub struct LeaseQuota {
    pub untried: usize,
    pub retries: usize,
    /// How many successors to read behind each message, and how many in all.
    pub successors: (usize, usize),
    pub is_circuit_open: bool,
    /// Retries that are due within a second. SQLite stores whole seconds, and would take them as due now.
    pub almost_due: Vec<i64>,
}

/// A row that a share may lease.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    pub position: DuePosition,
    pub bytes: i64,
}

/// What a share has found.
#[derive(Debug, Default)]
pub struct ShareRows {
    pub candidates: Vec<Candidate>,
    /// Whether the key has work that may run later without becoming due again.
    pub is_busy: bool,
    /// The tenant of an order key's first row.
    pub tenant: Option<Tenant>,
    /// Where a walk through a tenant's rows stopped, if that was before its limit and before their end.
    pub stopped_at: Option<DuePosition>,
}

/// What the store does next. Each answer returns the following step.
#[derive(Debug, PartialEq, Eq)]
#[must_use]
pub enum LeaseStep {
    /// Answer with [`LeaseTransaction::scanned`].
    Scan(Scan),
    /// Find the key of the newest untried row that may run, and answer with [`LeaseTransaction::found_newest`].
    FindNewest,
    /// Try to lock each of these tenants, then read their loads, and answer with [`LeaseTransaction::admitted`].
    Admit(Vec<Tenant>),
    /// Find the rows of each share, and answer with [`LeaseTransaction::found`].
    Find(Vec<KeyShare>),
    /// Lease those of these rows that may run, report them to [`LeaseTransaction::leased`], and store its answer. Then read their
    /// [successors](LeaseTransaction::successors), and commit.
    Lease(Vec<i64>),
    /// Commit without a lease.
    End,
}

/// One lease, from [`Dispatcher::begin`](super::Dispatcher::begin).
#[derive(Debug, Default)]
pub struct LeaseTransaction {
    pub quota: LeaseQuota,
    pub(super) search: WaitingSearch,
    pub(super) began: Millis,
    pub(super) leased_untried: bool,
    pub(super) leased_retry: bool,
    scans: VecDeque<Scan>,
    /// The shares without a tenant, while the tenants' loads are read.
    shares: Vec<KeyShare>,
    turns: Turns,
    /// Set once the shares have found nothing, and the next keys are only checked.
    is_checking: bool,
}

impl LeaseTransaction {
    pub(super) fn new(began: Millis, search: WaitingSearch, quota: LeaseQuota) -> Self {
        Self { quota, search, began, ..Self::default() }
    }

    #[must_use]
    pub fn began(&self) -> Millis {
        self.began
    }

    /// Returns the floors to raise before the first step, if deleted rows make looking up order keys expensive.
    pub fn floors(&mut self) -> Option<&mut IdFloors> {
        self.search.floors()
    }

    /// Returns `None` unless the consumer has tenants. The store then ignores those of its rows.
    #[must_use]
    pub fn tenant_limits(&self) -> Option<TenantLimits> {
        self.search.tenants.limits
    }

    /// Returns the first step.
    pub fn start(&mut self) -> LeaseStep {
        self.scans = self.search.scans(self.began, self.quota.retries > 0).into();
        self.next_scan()
    }

    /// `elapsed` is the time since the first step.
    pub fn scanned(&mut self, scan: Scan, page: Page, elapsed: Millis) -> LeaseStep {
        self.search.scanned(self.began, scan, page);
        if self.scans.is_empty() && self.search.is_scanning() && elapsed < MAX_SCAN_TIME {
            self.start()
        } else {
            self.next_scan()
        }
    }

    fn next_scan(&mut self) -> LeaseStep {
        match self.scans.pop_front() {
            Some(scan) => LeaseStep::Scan(scan),
            None if self.search.newest_key(self.began).is_some() => LeaseStep::FindNewest,
            None => self.shares(),
        }
    }

    pub fn found_newest(&mut self, key: Option<ShareKey>) -> LeaseStep {
        if let Some(newest) = self.search.newest_key(self.began) {
            *newest = key;
        }
        self.shares()
    }

    fn shares(&mut self) -> LeaseStep {
        let LeaseQuota { untried, retries, is_circuit_open, .. } = self.quota;
        self.shares = self.search.shares(self.began, untried, retries, is_circuit_open);
        self.turns = Turns::new(self.began, &mut self.search.tenants, &mut self.shares);
        let limited = self.turns.limited(&self.search.tenants);
        if limited.is_empty() { self.admitted(Vec::new()) } else { LeaseStep::Admit(limited) }
    }

    /// Takes each tenant's load, or `None` if another worker has its lock.
    pub fn admitted(&mut self, loads: Vec<Option<TenantLoad>>) -> LeaseStep {
        self.turns.admit(self.began, &mut self.search.tenants, loads);
        self.shares.extend(self.turns.key_shares(self.began, &mut self.search.tenants));
        LeaseStep::Find(std::mem::take(&mut self.shares))
    }

    pub fn found(&mut self, found: impl IntoIterator<Item = (ShareRows, KeyShare)>) -> LeaseStep {
        if self.is_checking {
            for (rows, share) in found {
                if rows.candidates.is_empty() && rows.stopped_at.is_none() {
                    let result = if rows.is_busy { ShareResult::Busy } else { ShareResult::Empty };
                    self.search.checked(self.began, share, result);
                }
            }
            return LeaseStep::End;
        }
        let (mut ids, mut bytes, mut served) = (Vec::new(), 0, Vec::new());
        for (rows, share) in found {
            // Another tenant's row must wait for its own turn.
            if matches!(share.key, ShareKey::Ordered(_)) && rows.is_busy && rows.tenant != share.tenant {
                self.search.hand_over(self.began, share, rows.tenant);
                continue;
            }
            let (first, turn) = (ids.len(), self.turns.of(&share));
            let result = choose(&share, &rows, turn.map(|turn| self.turns.room(turn)), &mut ids, &mut bytes);
            // A unit's retries run oldest first.
            ids[first..].sort_unstable();
            match turn.filter(|_| ids.len() > first) {
                Some(turn) => {
                    self.turns.chose(turn, ids.len() - first);
                    served.push((share, result));
                }
                None => self.search.share_ended(self.began, share, result),
            }
        }
        // They go behind those of their tenants' keys that found no room.
        for (share, result) in served {
            self.search.share_ended(self.began, share, result);
        }
        ids.retain(|id| !self.quota.almost_due.contains(id));
        self.is_checking = ids.is_empty();
        if self.is_checking {
            self.end_turns();
            return LeaseStep::Find(self.search.doubtful_keys());
        }
        LeaseStep::Lease(ids)
    }

    /// Returns the [permits that it has reserved](crate::TenantPermits::reserved) for tenants.
    pub fn leased<'a>(&mut self, rows: impl IntoIterator<Item = LeasedRow<'a>>) -> Vec<(Tenant, i64)> {
        let mut count = 0;
        for row in rows {
            count += 1;
            self.leased_retry |= row.was_tried;
            self.leased_untried |= !row.was_tried;
            if let Some(tenant) = self.tenant_of(row) {
                self.turns.leased(self.began, &mut self.search.tenants, &tenant, row.was_tried);
            }
        }
        self.search.leased(self.began, self.leased_untried);
        self.search.explain(count);
        self.end_turns()
    }

    fn end_turns(&mut self) -> Vec<(Tenant, i64)> {
        let reserved = self.turns.reserve(self.began, &mut self.search.tenants);
        for (tenant, is_retry) in std::mem::take(&mut self.turns).into_tenants() {
            self.search.schedule(self.began, tenant, is_retry);
        }
        reserved
    }

    fn tenant_of(&self, row: LeasedRow<'_>) -> Option<Tenant> {
        self.tenant_limits().and(row.tenant).map(Tenant::new)
    }

    /// Returns whether to read the successors of a leased row, which `key` orders. Ask once for each.
    pub fn may_read_ahead(&mut self, key: &[u8], row: LeasedRow<'_>) -> bool {
        // A successor has no permit reserved, and the read-ahead may be sized for another tenant's speed.
        let is_allowed = self.tenant_of(row).is_none_or(|tenant| {
            self.tenant_limits().is_some_and(|limits| limits.rate_limit.is_none())
                && self.search.tenants.state(&tenant).is_quick
        });
        // A message that has failed will probably fail again.
        !row.was_tried && self.search.may_read_ahead(key, row.was_abandoned) && is_allowed
    }

    /// Returns how many successors to read for each, if this many keys [may have them](Self::may_read_ahead).
    #[must_use]
    pub fn successors(&self, keys: usize) -> usize {
        let (each, in_all) = self.quota.successors;
        each.min(in_all / keys.max(1))
    }

    /// Returns whether the shares have left untried messages.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.search.has_backlog()
    }

    /// The same for retries.
    #[must_use]
    pub fn has_retries(&self) -> bool {
        self.search.has_retries()
    }
}

/// Adds a share's candidates to `ids` until their payloads reach [`MAX_LEASE_BYTES`], or its tenant has no more `room`.
fn choose(
    share: &KeyShare,
    found: &ShareRows,
    room: Option<usize>,
    ids: &mut Vec<i64>,
    bytes: &mut i64,
) -> ShareResult {
    let (mut after, end) = (share.after, room.map(|room| ids.len() + room));
    for candidate in &found.candidates {
        // A tenant's walk also finds the first rows of its order keys.
        if end.is_none() || !ids.contains(&candidate.position.id) {
            if *bytes >= MAX_LEASE_BYTES || end == Some(ids.len()) {
                return ShareResult::More(after);
            }
            ids.push(candidate.position.id);
            *bytes += candidate.bytes;
        }
        after = candidate.position;
    }
    match share.key {
        _ if found.is_busy => ShareResult::Busy,
        ShareKey::Unordered(_) if found.candidates.len() >= share.limit => ShareResult::More(after),
        _ => found.stopped_at.map_or(ShareResult::Empty, ShareResult::More),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_keys_are_polled_together() {
        let mut search = WaitingSearch::new(Millis(250));
        for key in 0..150 {
            search.finished(Some(vec![key]), false);
        }
        for now in [Millis(0), Millis(1_000)] {
            let (mut leases, mut polled) = (0, 0);
            while search.due(None) <= now {
                let mut lease =
                    LeaseTransaction::new(now, search, LeaseQuota { untried: 1, ..LeaseQuota::default() });
                let mut step = lease.start();
                loop {
                    step = match step {
                        LeaseStep::Scan(scan) => lease.scanned(scan, Page::default(), Millis(0)),
                        LeaseStep::Find(shares) => lease.found(shares.into_iter().map(|share| {
                            let is_busy = share.key != ShareKey::NONE;
                            polled += usize::from(is_busy);
                            (ShareRows { is_busy, ..ShareRows::default() }, share)
                        })),
                        _ => break,
                    };
                }
                (search, leases) = (lease.search, leases + 1);
            }
            assert!(polled == 150 && leases <= 7, "{polled} keys in {leases} leases");
        }
    }
}
