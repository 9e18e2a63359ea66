//! Finds the keys that have due messages, and serves them round-robin.
//!
//! A scan reads the rows that became due since the last one, and queues their keys. A share takes a few rows of one key,
//! and puts the key last. Rows that are not due are never read.

use std::collections::HashMap;

use super::failing_keys::FailingKeys;
use super::round_robin::{DuePosition, KeyQueue, KeyShare, ShareKey, ShareResult};
use super::tenants::{Tenant, TenantEvent, Tenants};
use super::trials::Trials;
use crate::Millis;
use crate::poll::{DueCursor, IdFloors};

/// The most rows that one statement scans, and the most keys that may be queued before the next.
const PAGE: usize = 20_000;
/// Due rows may wait behind others for long. Scans pause so that they read at most this many per millisecond.
const SCAN_RATE: u64 = 20;
const MAX_PAUSE: Millis = Millis(1_000);
/// The same for scans from the first row, which are needed only for a row that committed seconds after it was due.
const FULL_SCAN_RATE: u64 = 5;
const MAX_BACKOFF: Millis = Millis(60_000);
/// The most rows that a worker reads behind a leased one: a scheduler's buffer.
const MAX_READ_AHEAD: usize = 1_000;

/// The most keys that one lease checks for messages.
const MAX_CHECKED: usize = 256;
/// How many of those one tenant gets.
const CHECKED_PER_TENANT: usize = 2;

/// A request for the keys of the first `limit` due rows after a position: retries, or untried rows that have a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scan {
    pub is_retry: bool,
    pub after: DuePosition,
    pub limit: usize,
}

/// The result of a [`Scan`].
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Each key that may run, and the position before its first row.
    pub keys: Vec<(DuePosition, ShareKey)>,
    /// The same for the rows of tenants. [`ShareKey::NONE`] stands for all of a tenant's rows from its position on, so
    /// a page need not list every order key.
    pub tenant_keys: Vec<(DuePosition, Tenant, ShareKey)>,
    pub rows: usize,
    pub last: DuePosition,
    /// The database's time.
    pub now_micros: i64,
}

/// What happened to a leased message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WaitingEvent {
    /// The last of the messages that were leased together has left this process. It had this order key.
    Finished {
        order_key: Option<Vec<u8>>,
        was_retry: bool,
    },
    /// It returned to the database untried, so its key keeps its place in the round-robin.
    Returned {
        key: ShareKey,
        was_retry: bool,
    },
    /// The handler applied it. This and the next events have its key hash, if that orders nothing.
    Applied(Option<i32>),
    /// Its call failed in a way that an outage could explain.
    Failed {
        key: Option<i32>,
        was_retry: bool,
    },
    /// Its first attempt ended without a failure to retry.
    Settled(Option<i32>),
    OfTenant(Tenant, TenantEvent),
}

/// A scan that may take several pages.
#[derive(Clone, Copy, Debug)]
struct OpenScan {
    after: DuePosition,
    is_full: bool,
    rows: u64,
}

/// Either a consumer's untried messages or its retries. Neither has to pass the other's backlog.
#[derive(Debug, Default)]
struct Class {
    keys: KeyQueue,
    next_poll: Millis,
    paused_until: Millis,
    scan: Option<OpenScan>,
    cursor: DueCursor,
    /// How many keys have turned out empty or busy since a message was leased.
    misses: usize,
}

impl Class {
    /// Begins a scan, unless one is open or pausing. Returns the position from which rows are new.
    fn poll(&mut self, now: Millis, interval: Millis) -> DuePosition {
        let starts = self.scan.is_none() && self.paused_until <= now;
        let from = if starts { self.cursor.start(now) } else { self.cursor.recent() };
        let after = DuePosition { micros: from.saturating_mul(1_000), id: 0 };
        if starts {
            self.scan = Some(OpenScan { after, is_full: from == 0, rows: 0 });
        }
        self.keys.wake(now);
        self.next_poll =
            if self.paused_until > now { self.paused_until.min(now + interval) } else { now + interval };
        after
    }

    fn page(&self, is_retry: bool) -> Option<Scan> {
        self.scan.filter(|_| self.keys.len() < PAGE).map(|scan| Scan {
            is_retry,
            after: scan.after,
            limit: PAGE,
        })
    }

    fn due(&self) -> Millis {
        if self.keys.len() > 0 || self.scan.is_some() { Millis(0) } else { self.next_poll }
    }

    fn is_idle(&self) -> bool {
        self.due() > Millis(0) && !self.keys.has_busy()
    }
}

/// How the search learns of new rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Arrivals {
    /// Some may come without a hint, so it looks for more whenever a message has finished.
    #[default]
    Unannounced,
    /// A hint has come since the last lease.
    Announced,
    /// The last lease took just the row that a hint announced. The next row will have its own hint, or a poll finds it.
    Explained,
}

/// One consumer's search.
#[derive(Debug, Default)]
pub(super) struct WaitingSearch {
    poll: Millis,
    /// The time between reads from the first row, while deleted rows make those expensive.
    backoff: Millis,
    untried: Class,
    retries: Class,
    /// Whether a call has failed since the last that applied.
    has_failed: bool,
    /// Set while that holds and the circuit breaker is open.
    outage: Option<Trials>,
    /// The key of the newest untried row that has one, when an outage's next trial wants it.
    newest_key: Option<ShareKey>,
    is_trying_oldest: bool,
    failing: FailingKeys,
    pub(super) tenants: Tenants,
    /// The keys that a worker died with, and how many more of their rows are leased one by one.
    suspects: HashMap<Vec<u8>, usize>,
    /// Set once an order key has been found.
    floors: Option<IdFloors>,
    pub(super) arrivals: Arrivals,
}

impl WaitingSearch {
    /// Creates a search that scans every `poll`.
    pub(super) fn new(poll: Millis) -> Self {
        Self { poll, ..Self::default() }
    }

    /// Scans from the first row again, because a failed lease has lost the keys that it took from the queue.
    pub(super) fn restart(&mut self) {
        (self.untried, self.retries) = Default::default();
        self.tenants.restart();
    }

    /// Returns whether a scan has more pages.
    pub(super) fn is_scanning(&self) -> bool {
        self.untried.scan.is_some() || self.retries.scan.is_some()
    }

    /// Returns whether the last shares left untried messages.
    pub(super) fn has_backlog(&self) -> bool {
        self.untried.keys.len() > 0
    }

    /// The same for retries.
    pub(super) fn has_retries(&self) -> bool {
        self.retries.keys.len() > 0
    }

    /// Sets the time between full scans, which the poller chooses.
    pub(super) fn set_backoff(&mut self, backoff: Millis) {
        self.backoff = backoff;
    }

    /// Returns the floors for looking up order keys, if deleted rows make that expensive.
    pub(super) fn floors(&mut self) -> Option<&mut IdFloors> {
        self.floors.as_mut().filter(|_| self.backoff > Millis(0))
    }

    /// Returns the pages to scan before the next shares. Answer each with [`Self::scanned`], and ask again.
    pub(super) fn scans(&mut self, now: Millis, wants_retries: bool) -> Vec<Scan> {
        while let Some((tenant, is_retry)) = self.tenants.wake(now) {
            self.schedule(now, tenant, is_retry);
        }
        self.tenants.prune(now);
        if self.untried.next_poll <= now {
            let new = self.untried.poll(now, self.poll);
            // These need no scan. They can all run, so only deleted rows could be in the way.
            self.untried
                .keys
                .add(ShareKey::NONE, if self.backoff > Millis(0) { new } else { DuePosition::default() });
        }
        if wants_retries && self.retries.next_poll <= now {
            self.retries.poll(now, self.poll);
        }
        self.untried
            .page(false)
            .into_iter()
            .chain(self.retries.page(true).filter(|_| wants_retries))
            .collect()
    }

    pub(super) fn scanned(&mut self, now: Millis, scan: Scan, mut page: Page) {
        page.keys.sort_unstable();
        for (after, key) in page.keys {
            self.add(key, scan.is_retry, after);
        }
        page.tenant_keys.sort_unstable();
        for (after, tenant, key) in page.tenant_keys {
            self.floors.get_or_insert_default();
            self.tenants.scanned(&tenant, scan.is_retry, key, after);
            self.schedule(now, tenant, scan.is_retry);
        }
        let backoff = self.backoff;
        let class = self.class(scan.is_retry);
        let Some(mut open) = class.scan.take() else { return };
        open.rows += page.rows as u64;
        if page.rows >= scan.limit {
            class.scan = Some(OpenScan { after: page.last, ..open });
            return;
        }
        class.cursor.reached(page.now_micros / 1_000);
        class.paused_until = now + Millis(open.rows / SCAN_RATE).min(MAX_PAUSE);
        if open.is_full {
            class.cursor.back_off(now, backoff.max(Millis(open.rows / FULL_SCAN_RATE).min(MAX_BACKOFF)));
        }
    }

    fn add(&mut self, key: ShareKey, is_retry: bool, after: DuePosition) {
        if matches!(key, ShareKey::Ordered(_)) {
            self.floors.get_or_insert_default();
        }
        self.class(is_retry).keys.add(key, after);
    }

    /// Puts a tenant last in the round-robin, if it has keys and may have a turn now.
    pub(super) fn schedule(&mut self, now: Millis, tenant: Tenant, is_retry: bool) {
        if self.tenants.schedule(now, &tenant, is_retry) {
            self.class(is_retry).keys.add(ShareKey::Tenant(tenant), DuePosition::default());
        }
    }

    /// Queues an order key with the tenant of its first row, or with none.
    pub(super) fn hand_over(&mut self, now: Millis, share: KeyShare, tenant: Option<Tenant>) {
        let KeyShare { key, is_retry, .. } = share;
        match tenant {
            Some(tenant) => {
                self.record(now, WaitingEvent::OfTenant(tenant, TenantEvent::Due { key, is_retry }));
            }
            None => self.add(key, is_retry, DuePosition::default()),
        }
    }

    fn class(&mut self, is_retry: bool) -> &mut Class {
        if is_retry { &mut self.retries } else { &mut self.untried }
    }

    /// Returns where to put the key of the newest untried row that may run, if the next shares need it.
    pub(super) fn newest_key(&mut self, now: Millis) -> Option<&mut Option<ShareKey>> {
        self.outage
            .is_some_and(|trials| trials.wants_newest && trials.next <= now)
            .then_some(&mut self.newest_key)
    }

    /// Returns when an untried message may next be leased.
    pub(super) fn next_trial(&self) -> Millis {
        self.outage.map_or(Millis(0), |trials| trials.next)
    }

    /// Returns the next shares, for up to this many untried messages and retries. Answer each with [`Self::share_ended`].
    ///
    /// `is_failing` says whether the circuit breaker is open.
    pub(super) fn shares(
        &mut self,
        now: Millis,
        untried: usize,
        retries: usize,
        is_failing: bool,
    ) -> Vec<KeyShare> {
        self.outage = (is_failing && self.has_failed).then(|| self.outage.unwrap_or(Trials::new(now)));
        let newest = self.newest_key.take().into_iter().chain([ShareKey::NONE]);
        let mut shares = match &mut self.outage {
            None => self.untried.keys.take(untried, false),
            Some(trials) if now < trials.next || untried == 0 => Vec::new(),
            Some(trials) => {
                self.is_trying_oldest = !std::mem::take(&mut trials.wants_newest);
                let after = DuePosition::default();
                let share =
                    |key| KeyShare { key, tenant: None, is_retry: false, after, limit: 1, is_reversed: true };
                if self.is_trying_oldest {
                    self.untried.keys.take(1, false)
                } else {
                    newest.map(share).collect()
                }
            }
        };
        shares.extend(self.retries.keys.take(retries, true));
        shares.retain_mut(|share| {
            let until = self.failing.admit(now, share);
            until.inspect(|until| self.class(share.is_retry).keys.put_off(share, *until)).is_none()
        });
        shares
    }

    pub(super) fn share_ended(&mut self, now: Millis, share: KeyShare, result: ShareResult) {
        self.class(share.is_retry).misses += usize::from(!matches!(result, ShareResult::More(_)));
        match share.tenant.clone() {
            // A trial of the newest row was not taken from the tenant's keys.
            Some(_) if share.is_reversed => {}
            Some(tenant) => self.tenants.keys(&tenant, share.is_retry).ended(now, share, result),
            None => self.class(share.is_retry).keys.ended(now, share, result),
        }
    }

    /// Records that the shares have leased messages, and whether any was untried.
    pub(super) fn leased(&mut self, now: Millis, has_untried: bool) {
        if let Some(trials) = self.outage.as_mut().filter(|_| has_untried) {
            trials.started(now);
            trials.wants_newest = self.is_trying_oldest;
        }
        (self.untried.misses, self.retries.misses) = (0, 0);
    }

    /// Records how many rows were leased.
    pub(super) fn explain(&mut self, rows: usize) {
        let is_explained = self.arrivals == Arrivals::Announced && rows == 1;
        self.arrivals = if is_explained { Arrivals::Explained } else { Arrivals::Unannounced };
    }

    /// Returns the keys to check after shares that found nothing: as many as have been empty or busy so far. A cancellation can
    /// empty thousands, hundreds can be running, and a worker may have room to try only one at a time.
    pub(super) fn doubtful_keys(&mut self) -> Vec<KeyShare> {
        let mut shares = Vec::new();
        for (class, is_retry) in [(&self.untried, false), (&self.retries, true)] {
            for share in class.keys.peek(class.misses.min(MAX_CHECKED), is_retry) {
                if let ShareKey::Tenant(tenant) = share.key {
                    let own = self.tenants.keys(&tenant, is_retry).peek(CHECKED_PER_TENANT, is_retry);
                    shares.extend(own.map(|share| KeyShare { tenant: Some(tenant.clone()), ..share }));
                } else {
                    shares.push(share);
                }
            }
        }
        shares
    }

    /// Forgets one of those keys if it is empty, or puts it off if it is busy, as its share would.
    pub(super) fn checked(&mut self, now: Millis, share: KeyShare, result: ShareResult) {
        let (tenant, is_retry) = (share.tenant.clone(), share.is_retry);
        match &tenant {
            Some(tenant) => self.tenants.keys(tenant, is_retry).remove(&share.key),
            None => self.class(is_retry).keys.remove(&share.key),
        }
        self.share_ended(now, share, result);
        if let Some(tenant) = tenant.filter(|tenant| !self.tenants.schedule(now, tenant, is_retry)) {
            self.class(is_retry).keys.remove(&ShareKey::Tenant(tenant));
        }
    }

    pub(super) fn record(&mut self, now: Millis, event: WaitingEvent) {
        match event {
            WaitingEvent::Finished { order_key, was_retry } => self.finished(order_key, was_retry),
            WaitingEvent::Returned { key, was_retry } => {
                if let (ShareKey::Unordered(key), true) = (&key, was_retry) {
                    self.failing.refund_probe(now, *key);
                }
                self.class(was_retry).keys.add_first(key);
            }
            WaitingEvent::Applied(key) => {
                (self.has_failed, self.outage) = (false, None);
                key.inspect(|key| self.failing.succeeded(*key));
            }
            WaitingEvent::Failed { key, was_retry } => {
                self.has_failed = true;
                self.outage.iter_mut().for_each(|trials| trials.failed(was_retry));
                key.inspect(|key| self.failing.failed(now, *key, was_retry));
            }
            WaitingEvent::Settled(key) => {
                self.outage.iter_mut().for_each(Trials::refund);
                key.inspect(|key| self.failing.refund(*key));
            }
            WaitingEvent::OfTenant(tenant, event) => {
                for tenant in self.tenants.record(now, &tenant, event).into_iter().chain([tenant]) {
                    self.schedule(now, tenant.clone(), false);
                    self.schedule(now, tenant, true);
                }
            }
        }
    }

    /// See [`WaitingEvent::Finished`].
    pub(super) fn finished(&mut self, order_key: Option<Vec<u8>>, was_retry: bool) {
        if let Some(key) = order_key.map(ShareKey::Ordered) {
            if was_retry {
                self.add(key.clone(), true, DuePosition::default());
            }
            self.add(key, false, DuePosition::default());
        } else if self.untried.keys.len() == 0
            && self.backoff == Millis(0)
            && self.arrivals != Arrivals::Explained
        {
            // While deleted rows make a poll expensive, steady traffic gathers until the next.
            self.expect_new();
        }
    }

    /// Polls at once, because rows may have become due.
    pub(super) fn expect_more(&mut self) {
        (self.untried.next_poll, self.retries.next_poll) = (Millis(0), Millis(0));
    }

    /// The same, if only untried rows are likely.
    pub(super) fn expect_new(&mut self) {
        self.untried.next_poll = Millis(0);
    }

    /// Returns whether to read the successors of a row that was just leased. If a worker died with a row of its key, any
    /// successor may have crashed it, and only a row with a lease of its own is counted as a suspect.
    pub(super) fn may_read_ahead(&mut self, key: &[u8], was_abandoned: bool) -> bool {
        let left = self.suspects.remove(key).unwrap_or(0).max(if was_abandoned { MAX_READ_AHEAD } else { 0 });
        self.suspects.extend((left > 1).then(|| (key.to_vec(), left - 1)));
        left == 0
    }

    /// Returns when there is next something to scan or take. Retries are taken from `retries_at` on.
    pub(super) fn due(&self, retries_at: Option<Millis>) -> Millis {
        let untried = self.untried.due().max(self.next_trial());
        let untried = self.tenants.next_wakeup().map_or(untried, |at| at.min(untried));
        retries_at.map_or(untried, |at| at.max(self.retries.due()).min(untried))
    }

    /// Returns whether it expects nothing until the poller has seen a due row.
    pub(super) fn is_idle(&self) -> bool {
        self.untried.is_idle() && self.retries.is_idle() && self.tenants.next_wakeup().is_none()
    }
}

#[cfg(test)]
mod tests;
