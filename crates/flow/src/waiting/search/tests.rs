use std::collections::{BTreeMap, BTreeSet};

use super::*;

const POLL: u64 = 250;
/// Keeps the database's clock well above zero.
const EPOCH: u64 = 1_000_000;

#[derive(Clone, Debug)]
struct Row {
    key: ShareKey,
    due: u64,
    committed: u64,
}

fn ordered(key: i64, due: u64) -> Row {
    Row { key: ShareKey::Ordered(key.to_be_bytes().into()), due, committed: 0 }
}

fn unordered(key: i32, due: u64) -> Row {
    Row { key: ShareKey::Unordered(key), due, committed: 0 }
}

fn position(due: u64, id: i64) -> DuePosition {
    DuePosition { micros: ((EPOCH + due) * 1_000).cast_signed(), id }
}

/// A table, and a worker that finishes one row per millisecond.
#[derive(Default)]
struct Table {
    rows: BTreeMap<i64, Row>,
    by_due: BTreeSet<DuePosition>,
    by_key: BTreeMap<ShareKey, BTreeSet<i64>>,
    is_failing: bool,
    scanned: usize,
    /// When each row was finished.
    finished: BTreeMap<i64, u64>,
}

impl Table {
    fn of(rows: i64, row: impl Fn(i64) -> Row) -> Self {
        let mut table = Self::default();
        for (id, row) in (1..=rows).map(|id| (id, row(id))) {
            table.by_due.extend((row.key != ShareKey::NONE).then(|| position(row.due, id)));
            table.by_key.entry(row.key.clone()).or_default().insert(id);
            table.rows.insert(id, row);
        }
        table
    }

    fn next(&self, key: &ShareKey, is_reversed: bool, now: u64) -> Option<i64> {
        let mut ids = self.by_key.get(key)?.iter().copied().filter(|id| self.rows[id].committed <= now);
        let is_due = |id: &i64| self.rows[id].due <= now;
        match key {
            ShareKey::Ordered(_) => ids.next().filter(is_due),
            ShareKey::Tenant(_) => unreachable!("no row has a tenant"),
            ShareKey::Unordered(_) if is_reversed => ids.rfind(is_due),
            ShareKey::Unordered(_) => ids.find(is_due),
        }
    }

    fn page(&self, scan: Scan, now: u64) -> Page {
        let due = self.by_due.range(scan.after..position(now, i64::MAX)).filter(|at| **at > scan.after);
        let rows: Vec<_> = due.filter(|at| self.rows[&at.id].committed <= now).take(scan.limit).collect();
        let keys: BTreeSet<_> = rows.iter().map(|at| &self.rows[&at.id].key).collect();
        let keys = keys.into_iter().filter(|key| self.next(key, false, now).is_some());
        Page {
            keys: keys.map(|key| (DuePosition::default(), key.clone())).collect(),
            tenant_keys: Vec::new(),
            rows: rows.len(),
            last: rows.last().map_or_else(DuePosition::default, |last| **last),
            now_micros: position(now, 0).micros,
        }
    }

    fn run(mut self, until: u64) -> Self {
        let (mut search, mut now) = (WaitingSearch::new(Millis(POLL)), 0);
        search.record(Millis(0), WaitingEvent::Failed { key: None, was_retry: false });
        while now < until && !self.rows.is_empty() {
            for scan in search.scans(Millis(now), false) {
                let page = self.page(scan, now);
                self.scanned += page.rows;
                search.scanned(Millis(now), scan, page);
            }
            for share in search.shares(Millis(now), 1, 0, self.is_failing) {
                let Some(id) = self.next(&share.key, share.is_reversed, now) else { continue };
                let Row { key, due, .. } = self.rows.remove(&id).unwrap();
                self.by_due.remove(&position(due, id));
                self.by_key.get_mut(&key).unwrap().remove(&id);
                self.finished.insert(id, now);
                search.leased(Millis(now), true);
                if let ShareKey::Ordered(key) = key {
                    search.share_ended(Millis(now), share, ShareResult::Busy);
                    search.finished(Some(key), false);
                } else {
                    search.share_ended(Millis(now), share, ShareResult::More(position(due, id)));
                }
            }
            now = search.due(None).0.max(now + 1);
        }
        self
    }
}

#[test]
fn finds_rows_that_become_due_in_any_order() {
    for keys in [1, 7, 3_000] {
        let table = Table::of(3_000, |id| ordered(id % keys, id.unsigned_abs() * 7_919 % 5_000)).run(20_000);
        assert_eq!(table.finished.len(), 3_000, "{keys} keys");
    }
}

#[test]
fn work_is_linear_in_the_backlog() {
    for (rows, keys) in [(2_000, 1), (50_000, 1), (50_000, 10), (50_000, 50_000)] {
        let table = Table::of(rows, |id| ordered(id % keys, 0)).run(2 * rows.unsigned_abs());
        assert!(table.rows.is_empty(), "{rows} rows, {keys} keys");
        assert!(table.scanned <= 12 * table.finished.len(), "{} of {rows}, {keys} keys", table.scanned);
    }
}

#[test]
fn a_key_does_not_wait_for_anothers_backlog() {
    for busy in [ordered(1, 0), unordered(1, 0), Row { key: ShareKey::NONE, ..ordered(0, 0) }] {
        for other in [ordered(2, 0), ordered(2, 3_000), unordered(2, 3_000)] {
            let table =
                Table::of(50_001, |id| if id <= 50_000 { busy.clone() } else { other.clone() }).run(5_000);
            assert!(table.finished[&50_001] <= other.due + POLL, "{other:?} behind {busy:?}");
        }
    }
}

/// Rows behind a first one that is not due for an hour, and one more.
fn blocked(rows: i64, last: &Row) -> Table {
    Table::of(rows + 1, |id| match id {
        1 => ordered(1, 3_600_000),
        _ if id <= rows => ordered(1, 0),
        _ => last.clone(),
    })
}

#[test]
fn an_idle_search_reads_no_more_beside_ten_times_the_blocked_rows() {
    let [few, many] = [2_000, 20_000].map(|rows| blocked(rows, &ordered(1, 0)).run(60_000).scanned);
    assert!(2 * many <= 3 * few, "{few}, {many}");
}

#[test]
fn a_row_that_commits_late_is_found() {
    for (committed, found_by) in [(6_500, 6_500 + POLL), (9_000, 20_000)] {
        let table = blocked(50_000, &Row { committed, ..ordered(2, 5_000) }).run(30_000);
        assert!(table.finished[&50_001] <= found_by, "{:?}", table.finished);
    }
}

#[test]
fn while_calls_fail_every_other_share_takes_the_newest() {
    for (is_failing, until, expected) in [(false, 4, [1, 2, 3, 4]), (true, 80, [1, 2, 99, 100])] {
        let table = Table { is_failing, ..Table::of(100, |_| Row { key: ShareKey::NONE, ..ordered(0, 0) }) };
        assert_eq!(table.run(until).finished.into_keys().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_key_that_another_worker_has_is_tried_again() {
    let (mut search, key) = (WaitingSearch::new(Millis(POLL)), ordered(1, 0).key);
    search.finished(Some(1_i64.to_be_bytes().into()), false);
    let share = search.shares(Millis(0), 1, 0, false).remove(0);
    search.share_ended(Millis(0), share, ShareResult::Busy);
    for (now, is_tried) in [(500, false), (1_000, true)] {
        for scan in search.scans(Millis(now), true) {
            search.scanned(Millis(now), scan, Page::default());
        }
        assert_eq!(search.shares(Millis(now), 9, 0, false).iter().any(|share| share.key == key), is_tried);
        assert_eq!(search.is_idle(), is_tried);
    }
}

#[test]
fn only_its_own_rows_clear_a_key_that_a_worker_died_with() {
    let mut search = WaitingSearch::default();
    assert!(!search.may_read_ahead(b"a", true));
    assert!((0..5_000).all(|_| search.may_read_ahead(b"b", false)));
    assert_eq!((1..5_000).find(|_| search.may_read_ahead(b"a", false)), Some(MAX_READ_AHEAD));
}

#[test]
fn a_key_that_was_given_back_keeps_its_place() {
    let mut search = WaitingSearch::default();
    for key in 1..=3 {
        search.finished(Some(vec![key]), false);
    }
    search.record(Millis(0), WaitingEvent::Returned { key: ShareKey::Ordered(vec![3]), was_retry: false });
    let keys: Vec<_> = search.shares(Millis(0), 9, 0, false).into_iter().map(|share| share.key).collect();
    assert_eq!(keys, [3, 1, 2].map(|key| ShareKey::Ordered(vec![key])));
}

#[test]
fn a_failing_key_gets_few_retries_and_another_all_of_its_own() {
    let mut search = WaitingSearch::default();
    (0..5).for_each(|_| search.record(Millis(0), WaitingEvent::Failed { key: Some(1), was_retry: false }));
    let retries = |search: &mut WaitingSearch, now, key| {
        search.add(ShareKey::Unordered(key), true, DuePosition::default());
        search.shares(Millis(now), 0, 8, false).iter().map(|share| share.limit).sum::<usize>()
    };
    assert_eq!((0..30_000).map(|now| retries(&mut search, now, 1)).sum::<usize>(), 10);
    assert_eq!(retries(&mut search, 30_000, 2), 8);
    search.record(Millis(30_000), WaitingEvent::Applied(Some(1)));
    assert_eq!(retries(&mut search, 30_000, 1), 8);
}

#[test]
fn trials_stay_slow_if_each_is_parked_at_once() {
    // One key fails while the breaker is closed, or messages without a key have opened it.
    for (key, share_key) in [(Some(1), ShareKey::Unordered(1)), (None, ShareKey::NONE)] {
        let mut search = WaitingSearch::default();
        let failed = || WaitingEvent::Failed { key, was_retry: false };
        (0..5).for_each(|_| search.record(Millis(0), failed()));
        let mut trials = 0;
        for now in (0..200).map(Millis) {
            search.add(share_key.clone(), false, DuePosition::default());
            if !search.shares(now, 8, 0, key.is_none()).is_empty() {
                trials += 1;
                search.leased(now, true);
                search.record(now, failed());
                search.record(now, WaitingEvent::Settled(key));
            }
        }
        assert!((2..=10).contains(&trials), "{key:?}: {trials}");
    }
}

#[test]
fn a_failing_key_also_tries_its_newest_messages() {
    let mut search = WaitingSearch::default();
    (0..5).for_each(|_| search.record(Millis(0), WaitingEvent::Failed { key: Some(1), was_retry: false }));
    let reversed = [1_000, 2_000, 3_000].map(|now| {
        search.add(ShareKey::Unordered(1), false, DuePosition::default());
        search.shares(Millis(now), 8, 0, false)[0].is_reversed
    });
    assert_eq!(reversed, [true, false, true]);
}

#[test]
fn the_keys_of_cancelled_jobs_are_dropped_in_bulk() {
    let mut search = WaitingSearch::default();
    (0..20_000).for_each(|key| search.add(ShareKey::Unordered(key), false, DuePosition::default()));
    let mut leases = 0;
    while let Some(share) = search.shares(Millis(0), 1, 0, false).pop() {
        search.share_ended(Millis(0), share, ShareResult::Empty);
        search
            .doubtful_keys()
            .into_iter()
            .for_each(|share| search.checked(Millis(0), share, ShareResult::Empty));
        leases += 1;
    }
    assert!(leases < 100, "{leases}");
}

#[test]
fn an_outage_gets_one_untried_message_a_second_within_a_minute() {
    // The failures of one key do not open the breaker.
    for (key, is_open) in [(None, true), (Some(1), false)] {
        let mut search = WaitingSearch::default();
        (0..5).for_each(|_| search.record(Millis(0), WaitingEvent::Failed { key, was_retry: false }));
        let lease = |search: &mut WaitingSearch, now| {
            search.add(ShareKey::Unordered(key.unwrap_or(-1)), false, DuePosition::default());
            let share = search.shares(Millis(now), 500, 0, is_open).pop()?;
            search.leased(Millis(now), true);
            Some((now, (share.limit, share.is_reversed)))
        };
        let leases = (0..70_000).filter_map(|now| lease(&mut search, now));
        let mut late: Vec<_> = leases.filter(|(now, _)| *now >= 60_000).map(|(_, share)| share).collect();
        late.sort_unstable();
        assert_eq!(late, [[(1, false); 5], [(1, true); 5]].concat());
        search.record(Millis(69_999), WaitingEvent::Settled(key));
        assert!(lease(&mut search, 69_999).is_some());
        search.record(Millis(70_000), WaitingEvent::Applied(key));
        assert_eq!(lease(&mut search, 70_000), Some((70_000, (500, false))));
    }
}

#[test]
fn a_finished_job_starts_a_lease_unless_its_hint_explained_the_last_one() {
    for (arrivals, rows, due) in
        [(Arrivals::Announced, 1, POLL), (Arrivals::Announced, 2, 0), (Arrivals::Unannounced, 1, 0)]
    {
        let mut search = WaitingSearch { arrivals, ..WaitingSearch::new(Millis(POLL)) };
        search.untried.next_poll = Millis(POLL);
        search.explain(rows);
        search.finished(None, false);
        assert_eq!(search.due(None), Millis(due));
    }
}
