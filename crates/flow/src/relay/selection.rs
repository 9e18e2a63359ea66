//! Fills one round from a series of reads. Each read leaves out the topics and keys that have had their share.
//!
//! A key's events in a round all come from one read, which starts at or below its oldest event. That keeps its order,
//! whatever other relays and writers do between the reads. A probe reads only its suspect, which an earlier round found
//! to be the oldest event of its key.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::cursors::{Scope, ShardCursors, ShareState};
use super::round::{Round, RoundShape};
use super::round_robin::RelayRoundRobin;

/// The fewest rows that a read asks for, so that a small round gets past blocked events quickly.
const MIN_READ: u16 = 32;
/// The number of reads after which a round that has events is sent. The next round continues the cycle.
const MAX_READS: usize = 64;
/// The most topics and keys that a round's first read leaves out. Beyond that, a new cycle starts.
const MAX_PASSED: usize = 1_000;
/// How many ids one read passes, and how many such reads a shard gets in a round. Later rounds pass the rest of a backlog.
const SCAN_IDS: i64 = 200_000;
const MAX_SCANS: u8 = 4;
/// How many ids a read passes where cursors cannot follow, so that every cycle must pass them again.
const RESCAN_IDS: i64 = 10_000;

/// How much a round may take from one shard.
#[derive(Clone, Copy, Debug)]
pub struct ShardLimits {
    pub events: u16,
    /// The payload bytes at which a read ends.
    pub bytes: usize,
    /// How many keys of a topic get a share each. A topic with more has one share for all of them, in write order. This
    /// must be far below `events`: a key that a read misses by chance costs a scan of its own.
    pub keys: usize,
}

/// Asks for the oldest events of a round's topics, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Read {
    pub shards: Vec<ShardRead>,
    /// The topics to leave out, each with its shard.
    pub passed_topics: Vec<(i16, String)>,
    /// The keys to leave out, each with its shard and topic.
    pub passed_keys: Vec<(i16, String, Vec<u8>)>,
}

/// One shard's part of a [`Read`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardRead {
    pub shard: i16,
    /// The lowest id.
    pub from: i64,
    /// The id from which an event that the read leaves out ends it, as a row that is [`Readiness::Passed`].
    pub until: i64,
    /// The most rows. The read may return fewer, but returns none only if there are none.
    pub limit: u16,
    /// Whether to leave out blocked events.
    pub skips_blocked: bool,
}

/// Whether a round may send an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    /// It was blocked because it got no answer, and is due again.
    Unanswered,
    /// It waits for its retry, or follows a refused event of its key.
    Blocked,
    /// Its topic or key has had its share. The row only shows how far the read got.
    Passed,
}

/// An event that a read found.
#[derive(Clone, Copy, Debug)]
pub struct EventRow<'a> {
    pub shard: i16,
    pub id: i64,
    pub topic: &'a str,
    /// Its key, or its event id if it has none.
    pub key: &'a [u8],
    pub bytes: usize,
    pub readiness: Readiness,
}

/// Chooses a round's events. Run each [`Self::next_read`], and pass its rows to [`Self::take`].
#[derive(Debug)]
pub struct Selection<'a> {
    round_robin: &'a mut RelayRoundRobin,
    scope: Scope<'a>,
    round: &'a Round,
    /// In the order of locking.
    locked: &'a [i16],
    /// The id of the suspect that the last read asked for.
    probe: Option<i64>,
    limits: ShardLimits,
    /// The shards that may add events.
    open: BTreeMap<i16, Budget>,
    reads: usize,
    shape: RoundShape,
}

/// What a shard may still add to the round.
#[derive(Debug)]
struct Budget {
    floor: i64,
    events: u16,
    bytes: usize,
    /// The blocked keys that the round has met. Beyond the limit of keys, the database skips them instead.
    blocked: usize,
    scans: u8,
    /// Whether the reads must reach the end of the shard, because the round has found nothing else.
    is_exhaustive: bool,
}

/// One key's rows in a read.
#[derive(Debug)]
struct KeyRows<'a> {
    first: EventRow<'a>,
    ready: u16,
    taken: u16,
}

impl KeyRows<'_> {
    fn is_blocked(&self) -> bool {
        self.first.readiness == Readiness::Blocked
    }
}

impl<'a> Selection<'a> {
    /// Starts a round on these shards, in the order of locking. `floors` has each shard's lowest id, if that is known.
    pub fn new(
        round_robin: &'a mut RelayRoundRobin,
        round: &'a Round,
        shards: &'a [i16],
        floors: &[i64],
        limits: ShardLimits,
    ) -> Self {
        let scope = Scope::of(round);
        round_robin.missed_suspect = false;
        let per_shard = round.size / u16::try_from(shards.len().max(1)).unwrap_or(u16::MAX);
        let mut open = BTreeMap::new();
        for &shard in shards {
            let cursors = round_robin.shard(shard);
            cursors.prepare(&scope);
            if cursors.all(&scope).filter(|cursor| cursor.share == ShareState::Served).count() > MAX_PASSED {
                cursors.reopen(&scope, ShareState::Served);
            }
            let floor = floors.get(usize::from(shard.unsigned_abs())).copied().unwrap_or(0);
            // A read that ends on bytes returns at least half of them, or stops before a large event.
            let (events, bytes) = (per_shard.clamp(1, limits.events), limits.bytes / 2);
            open.insert(shard, Budget { floor, events, bytes, blocked: 0, scans: 0, is_exhaustive: false });
        }
        Self {
            round_robin,
            scope,
            round,
            locked: shards,
            probe: None,
            limits,
            open,
            reads: 0,
            shape: RoundShape::default(),
        }
    }

    /// Returns the next read, or `None` once the round is complete.
    pub fn next_read(&mut self) -> Option<Read> {
        if self.shape.is_probe {
            return None;
        }
        if self.reads == 0 {
            if let Some(read) = self.probe_read() {
                return Some(read);
            }
            self.round_robin.pass_shards(self.round, self.locked);
        }
        if self.reads >= MAX_READS && self.shape.depth > 0 {
            self.shape.has_more |= !self.open.is_empty();
            return None;
        }
        self.reads += 1;
        let (mut read, horizon) = (Read::default(), self.round_robin.horizon());
        self.open.retain(|&shard, budget| {
            let cursors = self.round_robin.shard(shard);
            let (from, width) = loop {
                match cursors.next(&self.scope) {
                    Some(next) => break next,
                    None if end_cycle(cursors, &self.scope) => {}
                    None => {
                        // The round's only topic has had its share as a whole.
                        self.shape.has_more = true;
                        return false;
                    }
                }
            };
            let (from, skips_blocked) = (from.max(budget.floor), budget.blocked > self.limits.keys);
            let until = if from + SCAN_IDS <= horizon && !skips_blocked {
                from + SCAN_IDS
            } else if budget.is_exhaustive {
                i64::MAX
            } else {
                cursors.last_read.max(if skips_blocked { from } else { horizon }) + RESCAN_IDS
            };
            let limit = if skips_blocked { budget.events } else { width.min(budget.events) }.max(MIN_READ);
            read.shards.push(ShardRead { shard, from, until, limit, skips_blocked });
            for (name, topic) in cursors.topics(&self.scope) {
                if topic.others.share == ShareState::Pending {
                    let passed = topic.keys.iter().filter(|(_, cursor)| cursor.share != ShareState::Pending);
                    read.passed_keys.extend(passed.map(|(key, _)| (shard, name.clone(), key.clone())));
                } else {
                    read.passed_topics.push((shard, name.clone()));
                }
            }
            true
        });
        if read.shards.is_empty() && self.shape.depth == 0 {
            // The reads may have found a suspect that is due again.
            return self.probe_read();
        }
        (!read.shards.is_empty()).then_some(read)
    }

    /// Records the rows of the last read, and returns for each whether the round sends it.
    pub fn take(&mut self, rows: &[EventRow<'_>]) -> Vec<bool> {
        let mut taken = vec![false; rows.len()];
        if let Some(id) = self.probe.take() {
            match rows.first() {
                Some(row)
                    if row.id == id && matches!(row.readiness, Readiness::Ready | Readiness::Unanswered) =>
                {
                    if self.locked.contains(&row.shard) {
                        taken[0] = true;
                        self.shape = RoundShape { depth: 1, has_more: true, is_probe: true };
                    } else {
                        // Another relay may be waiting for its answer too.
                        self.round_robin.suspects.put_last(id);
                        self.round_robin.missed_suspect = true;
                    }
                }
                // Another relay or an operator has sent, refused or dropped it.
                _ => self.round_robin.suspects.remove(id),
            }
            return taken;
        }
        let mut shards: BTreeMap<_, Vec<_>> = self.open.keys().map(|&shard| (shard, Vec::new())).collect();
        let (mut keys, mut suspect_keys) = (HashSet::new(), HashSet::new());
        for (index, mut row) in rows.iter().copied().enumerate() {
            let key = (row.topic, row.key);
            let is_oldest = keys.insert(key);
            if row.readiness == Readiness::Unanswered && is_oldest {
                self.round_robin.suspects.add_due(&row);
            }
            if row.readiness == Readiness::Unanswered || self.round_robin.suspects.contains(row.id) {
                suspect_keys.insert(key);
            }
            if row.readiness != Readiness::Passed && suspect_keys.contains(&key) {
                row.readiness = Readiness::Blocked;
            }
            shards.entry(row.shard).or_default().push((index, row));
        }
        // Shards with rows go first, so that the others know whether the round has events.
        let mut shards = Vec::from_iter(shards);
        shards
            .sort_by_key(|(_, rows)| rows.first().is_none_or(|(_, row)| row.readiness == Readiness::Passed));
        for (shard, rows) in shards {
            let Some(mut budget) = self.open.remove(&shard) else { continue };
            let usable = rows.iter().take_while(|(_, row)| row.readiness != Readiness::Passed).count();
            let is_open = match rows.first() {
                None => self.pass(shard, None, &mut budget),
                Some((_, row)) if row.readiness == Readiness::Passed => {
                    self.pass(shard, Some(row.id), &mut budget)
                }
                Some(_) => {
                    self.take_from_shard(&rows[..usable], &mut budget, &mut taken);
                    let has_room = budget.events > 0 && budget.bytes > 0;
                    self.shape.has_more |= !has_room;
                    has_room
                }
            };
            if is_open {
                self.open.insert(shard, budget);
            }
        }
        taken
    }

    /// Describes the events that were taken.
    #[must_use]
    pub fn shape(&self) -> RoundShape {
        self.shape
    }

    /// Returns the read of the next suspect, if the round may send it.
    fn probe_read(&mut self) -> Option<Read> {
        let (shard, id) = self
            .round_robin
            .suspects
            .next(&self.scope)
            .filter(|_| self.round.probes && !self.round_robin.missed_suspect)?;
        self.probe = Some(id);
        let part = ShardRead { shard, from: id, until: i64::MAX, limit: 1, skips_blocked: false };
        Some(Read { shards: vec![part], ..Read::default() })
    }

    /// Records a read that found no event up to the id `reached`, or up to the end. Returns whether to read on.
    fn pass(&mut self, shard: i16, reached: Option<i64>, budget: &mut Budget) -> bool {
        let (horizon, cursors) = (self.round_robin.horizon(), self.round_robin.shard(shard));
        let is_complete = budget.blocked <= self.limits.keys;
        if is_complete {
            cursors.advance(&self.scope, std::iter::empty(), reached.map_or(horizon, |id| id.min(horizon)));
        }
        let Some(id) = reached else { return end_cycle(cursors, &self.scope) };
        budget.scans = budget.scans.saturating_add(1);
        if budget.is_exhaustive || (is_complete && id <= horizon && budget.scans < MAX_SCANS) {
            return true;
        }
        self.shape.has_more = true;
        if self.shape.depth > 0 {
            return end_cycle(cursors, &self.scope);
        }
        budget.is_exhaustive = !cursors.reopen(&self.scope, ShareState::Served);
        true
    }

    fn take_from_shard(&mut self, rows: &[(usize, EventRow<'_>)], budget: &mut Budget, taken: &mut [bool]) {
        let (mut keys, mut positions) = (Vec::<KeyRows<'_>>::new(), HashMap::with_capacity(rows.len()));
        let mut owners = Vec::with_capacity(rows.len());
        for &(_, row) in rows {
            let owner = *positions.entry((row.topic, row.key)).or_insert_with(|| {
                keys.push(KeyRows { first: row, ready: 0, taken: 0 });
                keys.len() - 1
            });
            keys[owner].ready += u16::from(row.readiness != Readiness::Blocked);
            owners.push(owner);
        }
        let blocked = keys.iter().filter(|key| key.is_blocked()).count();
        let has_surplus = keys.iter().any(|key| key.ready > self.round.key_share);
        // The rows of a blocked or busy key crowd out the others, which therefore get a read without them.
        let was_complete = budget.blocked <= self.limits.keys;
        let minimum = if has_surplus && was_complete && keys.len() <= self.limits.keys {
            self.round.key_share
        } else {
            1
        };
        for (&(index, row), owner) in rows.iter().zip(owners).filter(|_| blocked == 0) {
            let key = &mut keys[owner];
            let is_within_share = key.ready >= minimum && key.taken < self.round.key_share;
            if is_within_share && row.readiness != Readiness::Blocked && budget.events > 0 {
                (taken[index], key.taken) = (true, key.taken + 1);
                (budget.events, budget.bytes) = (budget.events - 1, budget.bytes.saturating_sub(row.bytes));
                self.shape.depth = self.shape.depth.max(key.taken);
            }
        }
        self.shape.has_more |= has_surplus;
        let usable: usize =
            keys.iter().map(|key| usize::from(key.ready.clamp(1, self.round.key_share))).sum();
        let width = match (blocked, has_surplus) {
            (0, false) => usize::MAX,
            (0, true) => 2 * usable,
            _ => 2 * blocked,
        };
        // Cursors cannot follow a read that skips blocked events, so each further read would scan those again.
        if !was_complete && blocked == 0 {
            budget.events = 0;
        }
        budget.blocked += blocked;
        let passes_blocked = !was_complete || budget.blocked <= self.limits.keys;

        let mut topics = BTreeMap::<_, Vec<_>>::new();
        for key in keys.iter().filter(|key| key.taken > 0 || (key.is_blocked() && passes_blocked)) {
            topics.entry(key.first.topic).or_default().push(key);
        }
        let (_, last) = rows[rows.len() - 1];
        let (end, cursors) =
            (self.round_robin.horizon().min(last.id + 1), self.round_robin.shard(last.shard));
        cursors.last_read = last.id;
        // A topic without keys here has its share as a whole.
        for (name, served) in &mut topics {
            let topic = cursors.topic(name);
            let passed =
                topic.keys.values().filter(|key| key.share != ShareState::Pending && !key.is_blocked);
            if blocked == 0 && passed.count() + served.len() > self.limits.keys {
                served.clear();
            }
            for key in served {
                let cursor = topic.key(key.first.key);
                (cursor.width, cursor.is_blocked) =
                    (u16::try_from(width).unwrap_or(u16::MAX), key.is_blocked());
            }
        }
        if was_complete {
            let firsts = keys.iter().map(|KeyRows { first, .. }| (first.topic, first.key, first.id));
            cursors.advance(&self.scope, firsts, end);
        }
        for (name, served) in topics {
            let topic = cursors.topic(name);
            if served.is_empty() {
                topic.others.share = ShareState::Current;
            }
            for key in served {
                topic.key(key.first.key).share = ShareState::Current;
            }
        }
    }
}

/// Starts a new cycle. Returns whether the round can continue, with topics or keys whose share was in an earlier round.
fn end_cycle(cursors: &mut ShardCursors, scope: &Scope<'_>) -> bool {
    let continues = cursors.reopen(scope, ShareState::Served);
    if !continues {
        cursors.reopen(scope, ShareState::Current);
    }
    continues
}
