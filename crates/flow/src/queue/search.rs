//! Finds the held messages that are due, at a cost that does not grow with the backlog.
//!
//! Most rows of a backlog may wait behind an earlier row with their order key, so searching from the start for each
//! message would be quadratic. One cursor therefore passes each row once. The successor of a finished message is looked
//! up by its key. A second, slower cursor cycles behind the first for rows that became due later.

use std::collections::{BTreeSet, HashMap, VecDeque};

use crate::Millis;
use crate::poll::{IdFloors, RecentRows};

/// The number of due rows that one scan examines.
const PAGE: usize = 500;
/// How many candidates a round takes from the oldest, and how many more in rotation.
const ROUND: usize = 16;
/// The pause after a page of new rows of which none can run, while there is no other work.
const BLOCKED_DELAY: Millis = Millis(25);

/// While deleted rows make scans expensive, each new row delays the next scan by this much, so that steady traffic is
/// leased in batches. A full page is a backlog, and delays nothing.
const GATHER_PER_ROW: u64 = 10;

/// The most rows that a worker reads behind a leased one: a scheduler's buffer.
const MAX_READ_AHEAD: usize = 1_000;

/// A request to examine the first `limit` due rows with ids in `after + 1..=until`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scan {
    pub after: i64,
    pub until: i64,
    pub limit: usize,
}

/// The rows of a [`Scan`] in ascending order: each id, and whether the row has no open predecessor.
pub type Page = Vec<(i64, bool)>;

#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    after: i64,
    due: Millis,
}

/// One consumer's search.
#[derive(Debug, Default)]
pub struct HeldSearch {
    poll: Millis,
    front: Cursor,
    rear: Cursor,
    candidates: BTreeSet<i64>,
    /// The candidates that are next.
    round: VecDeque<i64>,
    /// Where the rotation continues. Without it, old rows that fail slowly could take every turn.
    rotation: i64,
    /// The keys that a worker died with, and how many more of their rows are leased one by one.
    suspects: HashMap<Vec<u8>, usize>,
    recent: RecentRows,
    gathers_until: Millis,
    /// Whether the rear cursor has begun at the first row since the poller's last full scan.
    has_cycled: bool,
    /// Set once a message with an order key has finished.
    floors: Option<IdFloors>,
}

impl HeldSearch {
    /// Creates a search that scans every `poll` while it finds nothing.
    #[must_use]
    pub fn new(poll: Millis) -> Self {
        Self { poll, ..Self::default() }
    }

    /// Limits the scans that are due to recent rows, unless the others have had their rest.
    pub fn limit_to(&mut self, now: Millis, recent: RecentRows) {
        self.has_cycled &= self.recent.scanned_at == recent.scanned_at;
        self.recent = recent;
        if self.rear.after == 0
            && self.rear.due.max(self.gathers_until) <= now
            && std::mem::replace(&mut self.has_cycled, true)
        {
            self.rear.after = recent.after[0];
        }
    }

    /// Returns the floors for looking up order keys, if deleted rows make that expensive.
    pub fn floors(&mut self, has_order_keys: bool) -> Option<&mut IdFloors> {
        if has_order_keys {
            self.floors.get_or_insert_default();
        }
        self.floors.as_mut().filter(|_| self.recent.rest > Millis(0))
    }

    /// Returns the scans that are due.
    #[must_use]
    pub fn scans(&self, now: Millis) -> Vec<Scan> {
        if now < self.gathers_until {
            return Vec::new();
        }
        let rear = Scan { after: self.rear.after, until: self.front.after, limit: PAGE };
        let front = Scan { after: self.front.after, until: i64::MAX, limit: PAGE };
        let needs_more = self.front.due <= now && self.candidates.len() < PAGE;
        [(self.rear.due <= now).then_some(rear), needs_more.then_some(front)].into_iter().flatten().collect()
    }

    pub fn scanned(&mut self, now: Millis, scan: Scan, page: &Page) {
        let known = self.candidates.len();
        self.candidates.extend(page.iter().filter(|(_, is_head)| *is_head).map(|(id, _)| id));
        let (is_full, last) = (page.len() >= scan.limit, page.last().map_or(scan.after, |(id, _)| *id));
        let is_fruitful = self.candidates.len() > known;
        if scan.until == i64::MAX {
            let delay = if is_fruitful {
                Millis(0)
            } else if is_full && self.candidates.is_empty() {
                BLOCKED_DELAY
            } else {
                self.poll
            };
            if self.recent.rest > Millis(0) && !is_full {
                self.gathers_until = now + Millis((page.len() as u64 * GATHER_PER_ROW).min(self.poll.0 / 2));
            }
            // A new search may see only deleted rows, which do not move the cursor.
            let last = if last == 0 { self.recent.after[0] } else { last };
            self.front = Cursor { after: last, due: now + delay };
        } else {
            // Do not advance past rows that there is no room for.
            let after = if is_full && self.candidates.len() < 4 * PAGE { last } else { 0 };
            self.rear =
                Cursor { after, due: now + if is_full { self.poll.min(Millis(100)) } else { self.poll } };
        }
    }

    /// Adds the successors of finished messages.
    pub fn follow(&mut self, successors: impl IntoIterator<Item = i64>) {
        self.candidates.extend(successors);
    }

    /// Scans at once if no candidate is left, because a finished message may have made others due.
    pub fn expect_more(&mut self) {
        if self.candidates.is_empty() {
            (self.front.due, self.rear.due) = (Millis(0), Millis(0));
            self.has_cycled = false;
        }
    }

    /// Like [`Self::expect_more`], when only new rows are likely.
    pub fn finished_unordered(&mut self) {
        if self.recent.rest == Millis(0) {
            self.expect_more();
        } else if self.candidates.is_empty() {
            self.expect_new();
        }
    }

    /// Returns whether to read the successors of a row that was just leased. If a worker died with a row of its key, any
    /// successor may have crashed it, and only a row with a lease of its own is counted as a suspect.
    pub fn may_read_ahead(&mut self, key: &[u8], was_abandoned: bool) -> bool {
        let left = self.suspects.remove(key).unwrap_or(0).max(if was_abandoned { MAX_READ_AHEAD } else { 0 });
        self.suspects.extend((left > 1).then(|| (key.to_vec(), left - 1)));
        left == 0
    }

    /// Scans for new rows at once.
    pub fn expect_new(&mut self) {
        self.front.due = Millis(0);
    }

    /// Removes and returns the oldest candidates.
    pub fn take(&mut self, count: usize) -> Vec<i64> {
        let next = || {
            if self.round.is_empty() {
                self.round.extend(self.candidates.iter().take(ROUND));
                let after = self.rotation.max(*self.round.back()?);
                self.round.extend(self.candidates.range(after + 1..).take(ROUND));
                self.rotation = if self.round.len() == 2 * ROUND { self.round[2 * ROUND - 1] } else { 0 };
            }
            self.candidates.take(&self.round.pop_front()?)
        };
        std::iter::from_fn(next).take(count).collect()
    }

    /// Returns how many rows are known to be ready.
    #[must_use]
    pub fn candidates(&self) -> usize {
        self.candidates.len()
    }

    /// Returns when there is next something to scan or take.
    #[must_use]
    pub fn due(&self) -> Millis {
        if self.candidates.is_empty() {
            self.front.due.min(self.rear.due).max(self.gathers_until)
        } else {
            Millis(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn gathering_does_not_use_up_the_scan_of_old_rows() {
        let mut search = HeldSearch { gathers_until: Millis(100), ..HeldSearch::new(Millis(250)) };
        let recent = RecentRows { rest: Millis(1_000), scanned_at: Millis(1), after: [5_000; 3] };
        search.limit_to(Millis(50), recent);
        search.limit_to(Millis(100), recent);
        assert_eq!(search.scans(Millis(100))[0].after, 0);
    }

    #[test]
    fn steady_traffic_gathers_only_while_scans_are_expensive() {
        for (rest, rows, due) in [(0, 50, 0), (1_000, 1, 10), (1_000, 50, 125), (1_000, 500, 0)] {
            let mut search = HeldSearch::new(Millis(250));
            search.limit_to(Millis(0), RecentRows { rest: Millis(rest), ..RecentRows::default() });
            let front = search.scans(Millis(0)).pop().unwrap();
            search.scanned(Millis(0), front, &(1..=rows).map(|id| (id, true)).collect());
            search.take(PAGE);
            search.finished_unordered();
            assert_eq!((search.due(), search.scans(Millis(0)).is_empty()), (Millis(due), due > 0));
        }
    }

    const POLL: u64 = 250;

    /// A table, and a worker that finishes one row per millisecond.
    #[derive(Default)]
    struct Table {
        /// Each open row's order key, and when it is due.
        rows: BTreeMap<i64, (i64, u64)>,
        by_key: BTreeSet<(i64, i64)>,
        examined: usize,
        /// When each row was finished.
        finished: BTreeMap<i64, u64>,
    }

    impl Table {
        fn of(rows: i64, row: impl Fn(i64) -> (i64, u64)) -> Self {
            let rows: BTreeMap<_, _> = (1..=rows).map(|id| (id, row(id))).collect();
            Self { by_key: rows.iter().map(|(id, (key, _))| (*key, *id)).collect(), rows, ..Self::default() }
        }

        fn head(&self, key: i64) -> Option<i64> {
            self.by_key.range((key, 0)..(key + 1, 0)).next().map(|(_, id)| *id)
        }

        fn run(mut self, until: u64) -> Self {
            let (mut search, mut now) = (HeldSearch::new(Millis(POLL)), 0);
            while now < until && !self.rows.is_empty() {
                for scan in search.scans(Millis(now)) {
                    let rows = self.rows.range(scan.after + 1..).take_while(|(id, _)| **id <= scan.until);
                    let due = rows.filter(|(_, (_, due))| *due <= now).take(scan.limit);
                    let page: Page = due.map(|(id, (key, _))| (*id, self.head(*key) == Some(*id))).collect();
                    self.examined += page.len();
                    search.scanned(Millis(now), scan, &page);
                }
                for id in search.take(1) {
                    let Some(&(key, _)) = self.rows.get(&id).filter(|(_, due)| *due <= now) else { continue };
                    assert_eq!(self.head(key), Some(id));
                    self.rows.remove(&id);
                    self.by_key.remove(&(key, id));
                    self.finished.insert(id, now);
                    search.follow(self.head(key));
                }
                now = search.due().0.max(now + 1);
            }
            self
        }
    }

    #[test]
    fn finds_rows_that_become_due_in_any_order() {
        for keys in [1, 7, 3_000] {
            let table = Table::of(3_000, |id| (id % keys, id.unsigned_abs() * 7_919 % 5_000)).run(20_000);
            assert_eq!(table.finished.len(), 3_000, "{keys} keys");
        }
    }

    #[test]
    fn work_is_linear_in_the_backlog() {
        for (rows, keys) in [(2_000, 1), (16_000, 1), (16_000, 10), (16_000, 16_000)] {
            let table = Table::of(rows, |id| (id % keys, 0)).run(2 * rows.unsigned_abs());
            assert!(table.rows.is_empty(), "{rows} rows, {keys} keys");
            assert!(table.examined <= 8 * table.finished.len(), "{} of {rows}, {keys} keys", table.examined);
        }
    }

    #[test]
    fn a_backlog_does_not_starve_rate_limited_replays() {
        let due = |id: i64| if id <= 10 { id.unsigned_abs() * 1_000 } else { 0 };
        for keys in [1, 20_000] {
            let table = Table::of(20_000, |id| (if id <= 10 { -id } else { id % keys }, due(id))).run(15_000);
            assert!(!table.rows.is_empty());
            // The rear cursor takes four seconds to pass this backlog.
            assert!((1..=10).all(|id| table.finished[&id] <= due(id) + 4_000 + POLL), "{keys} keys");
        }
    }

    #[test]
    fn old_rows_that_are_always_due_again_do_not_starve_a_newer_one() {
        let mut search = HeldSearch::new(Millis(POLL));
        let turns = (0..400).flat_map(|_| {
            search.follow(1..=200);
            search.take(1)
        });
        assert_eq!(turns.collect::<BTreeSet<_>>().len(), 200);
    }

    #[test]
    fn only_its_own_rows_clear_a_key_that_a_worker_died_with() {
        let mut search = HeldSearch::default();
        assert!(!search.may_read_ahead(b"a", true));
        assert!((0..5_000).all(|_| search.may_read_ahead(b"b", false)));
        assert_eq!((1..5_000).find(|_| search.may_read_ahead(b"a", false)), Some(MAX_READ_AHEAD));
    }

    #[test]
    fn a_successor_does_not_wait_for_the_next_poll() {
        let mut search = HeldSearch::new(Millis(POLL));
        for scan in search.scans(Millis(0)) {
            search.scanned(Millis(0), scan, &Page::new());
        }
        assert_eq!(search.due(), Millis(POLL));
        search.follow([2]);
        assert_eq!(search.take(1), [2]);
    }
}
