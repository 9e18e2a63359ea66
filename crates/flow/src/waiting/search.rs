//! Finds the keys that have due messages, and serves them round-robin.
//!
//! A scan reads the rows that became due since the last one, and queues their keys. A share takes a few rows of one key,
//! and puts the key last. Rows that are not due are never read.

use std::collections::HashMap;

use super::failing_keys::FailingKeys;
use super::round_robin::{DuePosition, KeyQueue, KeyShare, ShareKey, ShareResult};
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
    pub rows: usize,
    pub last: DuePosition,
    /// The database's time.
    pub now_micros: i64,
}

/// What happened to a leased message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitingEvent {
    /// The last of the messages that were leased together has left this process. It had this order key.
    Finished { order_key: Option<Vec<u8>>, was_retry: bool },
    /// It returned to the database untried, so its key keeps its place in the round-robin.
    Returned { key: ShareKey, was_retry: bool },
    /// The handler applied a message of this unordered key.
    Applied(i32),
    /// Its call failed in a way that an outage could explain.
    Failed { key: i32, was_retry: bool },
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
    /// How many keys have turned out empty since a message was leased.
    empty_keys: usize,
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

/// One consumer's search.
#[derive(Debug, Default)]
pub struct WaitingSearch {
    poll: Millis,
    /// The time between reads from the first row, while deleted rows make those expensive.
    backoff: Millis,
    untried: Class,
    retries: Class,
    was_reversed: bool,
    failing: FailingKeys,
    /// The keys that a worker died with, and how many more of their rows are leased one by one.
    suspects: HashMap<Vec<u8>, usize>,
    /// Set once an order key has been found.
    floors: Option<IdFloors>,
}

impl WaitingSearch {
    /// Creates a search that scans every `poll`.
    #[must_use]
    pub fn new(poll: Millis) -> Self {
        Self { poll, ..Self::default() }
    }

    /// Scans from the first row again, because a failed lease has lost the keys that it took from the queue.
    pub fn restart(&mut self) {
        (self.untried, self.retries) = Default::default();
    }

    /// Returns whether a scan has more pages.
    #[must_use]
    pub fn is_scanning(&self) -> bool {
        self.untried.scan.is_some() || self.retries.scan.is_some()
    }

    /// Returns whether the last shares left untried messages.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.untried.keys.len() > 0
    }

    /// The same for retries.
    #[must_use]
    pub fn has_retries(&self) -> bool {
        self.retries.keys.len() > 0
    }

    /// Sets the time between full scans, which the poller chooses.
    pub fn set_backoff(&mut self, backoff: Millis) {
        self.backoff = backoff;
    }

    /// Returns the floors for looking up order keys, if deleted rows make that expensive.
    pub fn floors(&mut self) -> Option<&mut IdFloors> {
        self.floors.as_mut().filter(|_| self.backoff > Millis(0))
    }

    /// Returns the pages to scan before the next shares. Answer each with [`Self::scanned`], and ask again.
    pub fn scans(&mut self, now: Millis, wants_retries: bool) -> Vec<Scan> {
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

    pub fn scanned(&mut self, now: Millis, scan: Scan, mut page: Page) {
        page.keys.sort_unstable();
        for (after, key) in page.keys {
            self.add(key, scan.is_retry, after);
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

    fn class(&mut self, is_retry: bool) -> &mut Class {
        if is_retry { &mut self.retries } else { &mut self.untried }
    }

    /// Returns the next shares, for up to this many untried messages and retries. Answer each with [`Self::share_ended`].
    ///
    /// While calls are failing, the oldest messages without a key may all be one tenant's, so every other share takes the
    /// newest.
    pub fn shares(&mut self, now: Millis, untried: usize, retries: usize, is_failing: bool) -> Vec<KeyShare> {
        let mut shares = self.untried.keys.take(untried, false);
        if let Some(share) = shares.iter_mut().find(|share| share.key == ShareKey::NONE) {
            self.was_reversed = is_failing && !self.was_reversed;
            share.is_reversed = self.was_reversed;
        }
        shares.extend(self.retries.keys.take(retries, true));
        shares.retain_mut(|share| {
            let until = self.failing.admit(now, share);
            until.inspect(|until| self.class(share.is_retry).keys.put_off(share, *until)).is_none()
        });
        shares
    }

    pub fn share_ended(&mut self, now: Millis, share: KeyShare, result: ShareResult) {
        let class = self.class(share.is_retry);
        class.empty_keys += usize::from(result == ShareResult::Empty);
        class.keys.ended(now, share, result);
    }

    /// Records that the shares have leased a message.
    pub fn leased(&mut self) {
        (self.untried.empty_keys, self.retries.empty_keys) = (0, 0);
    }

    /// Returns the keys to check after shares that found nothing: as many as have been empty so far. A cancellation can
    /// empty thousands, and a worker may have room to try only one at a time.
    #[must_use]
    pub fn doubtful_keys(&self) -> Vec<KeyShare> {
        let classes = [(&self.untried, false), (&self.retries, true)].into_iter();
        classes
            .flat_map(|(class, is_retry)| class.keys.peek(class.empty_keys.min(MAX_CHECKED), is_retry))
            .collect()
    }

    /// Forgets one of those keys.
    pub fn found_empty(&mut self, share: &KeyShare) {
        let class = self.class(share.is_retry);
        class.empty_keys += 1;
        class.keys.remove(&share.key);
    }

    pub fn record(&mut self, now: Millis, event: WaitingEvent) {
        match event {
            WaitingEvent::Finished { order_key, was_retry } => self.finished(order_key, was_retry),
            WaitingEvent::Returned { key, was_retry } => self.class(was_retry).keys.add_first(key),
            WaitingEvent::Applied(key) => self.failing.succeeded(key),
            WaitingEvent::Failed { key, was_retry } => self.failing.failed(now, key, was_retry),
        }
    }

    /// See [`WaitingEvent::Finished`].
    pub fn finished(&mut self, order_key: Option<Vec<u8>>, was_retry: bool) {
        if let Some(key) = order_key.map(ShareKey::Ordered) {
            if was_retry {
                self.add(key.clone(), true, DuePosition::default());
            }
            self.add(key, false, DuePosition::default());
        } else if self.untried.keys.len() == 0 && self.backoff == Millis(0) {
            // While deleted rows make a poll expensive, steady traffic gathers until the next.
            self.expect_new();
        }
    }

    /// Polls at once, because rows may have become due.
    pub fn expect_more(&mut self) {
        (self.untried.next_poll, self.retries.next_poll) = (Millis(0), Millis(0));
    }

    /// The same, if only untried rows are likely.
    pub fn expect_new(&mut self) {
        self.untried.next_poll = Millis(0);
    }

    /// Returns whether to read the successors of a row that was just leased. If a worker died with a row of its key, any
    /// successor may have crashed it, and only a row with a lease of its own is counted as a suspect.
    pub fn may_read_ahead(&mut self, key: &[u8], was_abandoned: bool) -> bool {
        let left = self.suspects.remove(key).unwrap_or(0).max(if was_abandoned { MAX_READ_AHEAD } else { 0 });
        self.suspects.extend((left > 1).then(|| (key.to_vec(), left - 1)));
        left == 0
    }

    /// Returns when there is next something to scan or take. Retries are taken from `retries_at` on.
    #[must_use]
    pub fn due(&self, retries_at: Option<Millis>) -> Millis {
        retries_at.map_or(self.untried.due(), |at| at.max(self.retries.due()).min(self.untried.due()))
    }

    /// Returns whether it expects nothing until the poller has seen a due row.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.untried.is_idle() && self.retries.is_idle()
    }
}

#[cfg(test)]
mod tests;
