//! Fills one round with each shard's oldest events and, if it has a backlog, with some of its next topics and keys.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;

use super::read::{EventRow, OutboxKey, Read, ReadKind, ReadPart, Readiness};
use super::round::{Round, RoundShape};
use super::round_robin::RelayRoundRobin;

/// The bytes after which a round takes no further event. Its shards get equal parts.
const MAX_BYTES: usize = 8 << 20;
/// A key costs the walk far more than an event costs to read. Where the oldest events already have many keys, it therefore
/// visits only one for this many events.
const EVENTS_PER_STEP: usize = 32;

/// Chooses a round's events. Call the methods in order, each with the rows of the previous one's read.
#[derive(Debug)]
pub struct Selection<'a> {
    round_robin: &'a mut RelayRoundRobin,
    round: &'a Round,
    /// The most events and bytes of each shard.
    max_events: usize,
    max_bytes: usize,
    oldest: Vec<EventRow>,
    /// Which of them the round could send.
    usable: Vec<bool>,
    /// The shards that have a backlog, and for how many events their oldest leave room.
    backlogs: BTreeMap<i16, usize>,
    /// The walk's lowest limit for a key. A key that reaches it may have more events.
    key_limit: usize,
    /// The topics that the walk visits.
    topics: Vec<OutboxKey>,
}

impl<'a> Selection<'a> {
    /// Starts a round on these shards, which are in the order of locking. Asks for their oldest events.
    pub fn new(
        round_robin: &'a mut RelayRoundRobin,
        round: &'a Round,
        shards: &[i16],
        max_per_shard: usize,
    ) -> (Self, Read) {
        let count = shards.len().max(1);
        let (max_events, max_bytes) =
            ((usize::from(round.size) / count).clamp(1, max_per_shard), MAX_BYTES / count);
        round_robin.last_shard = shards.last().copied();
        let selection = Self {
            round_robin,
            round,
            max_events,
            max_bytes,
            oldest: Vec::new(),
            usable: Vec::new(),
            backlogs: BTreeMap::new(),
            key_limit: 0,
            topics: Vec::new(),
        };
        (selection, Read::oldest(shards.iter().copied(), max_events))
    }

    /// Asks for the next topics of the shards whose events exceed the round.
    pub fn topics(&mut self, oldest: Vec<EventRow>) -> Read {
        for rows in oldest.chunk_by(|one, next| one.key.shard == next.key.shard) {
            let (usable, bytes) = (self.take(rows).0, rows.iter().map(|row| row.bytes).sum::<usize>());
            if rows.len() == self.max_events || bytes >= self.max_bytes {
                let room = self.max_events - usable.iter().filter(|&&is_usable| is_usable).count();
                self.backlogs.insert(rows[0].key.shard, room.max(self.min_steps()));
            }
            self.usable.extend(usable);
        }
        self.oldest = oldest;
        self.round_robin.next_topics(self.round, self.backlogs.clone())
    }

    /// Asks for the next keys of these topics.
    #[must_use]
    pub fn keys(&mut self, topics: &[OutboxKey]) -> Read {
        self.topics = topics.to_vec();
        let mut counts = BTreeMap::<_, usize>::new();
        for key in self.oldest_keys() {
            *counts.entry((key.shard, &key.topic)).or_default() += 1;
        }
        let has_many = |key: &OutboxKey| counts.get(&(key.shard, &key.topic)) > Some(&self.min_steps());
        self.round_robin.next_keys(self.divide(topics, has_many, usize::MAX))
    }

    /// Asks for the first events of these keys.
    #[must_use]
    pub fn events(&mut self, keys: &[OutboxKey]) -> Read {
        let oldest = self.oldest_keys();
        let parts = self.divide(keys, |key| oldest.contains(key), self.round.key_share.into());
        self.key_limit = parts.iter().map(|part| part.limit).min().unwrap_or(0);
        Read { kind: ReadKind::Events, parts, suspects: Vec::new() }
    }

    /// Returns the round's events, in the order of sending.
    #[must_use]
    pub fn finish(mut self, walked: Vec<EventRow>) -> (Vec<EventRow>, RoundShape) {
        let has_more = self.pass_blocked(&walked)
            || walked.chunk_by(|one, next| one.key == next.key).any(|rows| rows.len() >= self.key_limit);
        // The walk comes first, because a full round or a sink that runs out of time leaves out the last events.
        let mut rows = interleave(interleave(walked, OutboxKey::clone), |key| (key.shard, key.topic.clone()));
        self.round_robin.walked = rows.iter().map(|row| row.id).collect();
        self.oldest.sort_by_key(|row| row.id);
        rows.append(&mut self.oldest);
        let (taken, mut shape) = self.take(&rows);
        shape.has_more |= has_more;
        if shape.depth == 0
            && let Some(shard) = self.round_robin.last_shard
        {
            self.round_robin.last_shards.insert(self.round.own_topic().cloned(), shard);
        }
        (rows.into_iter().zip(taken).filter_map(|(row, is_taken)| is_taken.then_some(row)).collect(), shape)
    }

    /// Lets the next walk start behind the topics and keys where this one found nothing to send. Returns whether it
    /// gave up among them.
    fn pass_blocked(&mut self, walked: &[EventRow]) -> bool {
        let (mut ready_shards, mut has_more) = (HashSet::new(), false);
        for rows in
            walked.chunk_by(|one, next| (one.key.shard, &one.key.topic) == (next.key.shard, &next.key.topic))
        {
            let key = &rows[0].key;
            if self.round_robin.may_send(self.round, &rows[0]) {
                ready_shards.insert(key.shard);
            } else {
                self.round_robin.last_keys.insert((key.shard, key.topic.clone()), key.value.clone());
                has_more = true;
            }
        }
        for topics in self.topics.chunk_by(|one, next| one.shard == next.shard) {
            if let [.., last] = topics
                && !self.round.is_isolated
                && !ready_shards.contains(&last.shard)
            {
                self.round_robin.last_topics.insert(last.shard, last.topic.clone());
                has_more |= topics.len() == self.backlogs[&last.shard];
            }
        }
        has_more
    }

    fn min_steps(&self) -> usize {
        self.max_events.div_ceil(EVENTS_PER_STEP)
    }

    fn oldest_keys(&self) -> HashSet<&OutboxKey> {
        self.oldest
            .iter()
            .zip(&self.usable)
            .filter_map(|(row, is_usable)| is_usable.then_some(&row.key))
            .collect()
    }

    /// Divides a shard's room equally between its topics or keys. For those that the oldest events do not serve, the room
    /// is at least half of the round.
    fn divide(
        &self,
        starts: &[OutboxKey],
        is_served: impl Fn(&OutboxKey) -> bool,
        max: usize,
    ) -> Vec<ReadPart> {
        let mut parts = Vec::new();
        for of_shard in starts.chunk_by(|one, next| one.shard == next.shard) {
            for start in of_shard {
                let room =
                    self.backlogs[&start.shard].max(if is_served(start) { 0 } else { self.max_events / 2 });
                parts.push(ReadPart { start: start.clone(), limit: room.div_ceil(of_shard.len()).min(max) });
            }
        }
        parts
    }

    /// Returns for each row whether the round sends it.
    ///
    /// A key's rows may come from two reads. The later read must come first: only it has an event that committed in between.
    fn take(&mut self, rows: &[EventRow]) -> (Vec<bool>, RoundShape) {
        let mut keys = HashMap::<_, KeyProgress>::with_capacity(rows.len());
        let mut shards = BTreeMap::<_, (usize, usize)>::new();
        let mut shape = RoundShape::default();
        let taken = rows.iter().map(|row| {
            let (key, (events, bytes)) =
                (keys.entry(&row.key).or_default(), shards.entry(row.key.shard).or_default());
            if key.is_blocked || Some(row.id) <= key.last_id {
                return false;
            }
            if key.last_id.is_none() {
                self.round_robin.suspects.add_if_due(row);
            }
            let is_taken = self.round_robin.may_send(self.round, row)
                && key.events < self.round.key_share
                && *events < self.max_events
                && *bytes < self.max_bytes;
            (key.last_id, key.is_blocked) = (Some(row.id), !is_taken || row.readiness != Readiness::Ready);
            if is_taken {
                (key.events, *events, *bytes) = (key.events + 1, *events + 1, *bytes + row.bytes);
                shape.depth = shape.depth.max(key.events);
                shape.has_more |= key.events == self.round.key_share
                    || *events == self.max_events
                    || *bytes >= self.max_bytes;
            }
            is_taken
        });
        (taken.collect(), shape)
    }
}

/// What a round has of one key.
#[derive(Default)]
struct KeyProgress {
    last_id: Option<i64>,
    events: u16,
    is_blocked: bool,
}

/// Returns the first row of each group, then the second of each, and so on.
fn interleave<G: Eq + Hash>(rows: Vec<EventRow>, group: impl Fn(&OutboxKey) -> G) -> Vec<EventRow> {
    let mut counts = HashMap::<_, usize>::new();
    let ranked = rows
        .into_iter()
        .map(|row| (*counts.entry(group(&row.key)).and_modify(|count| *count += 1).or_default(), row));
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|&(rank, _)| rank);
    ranked.into_iter().map(|(_, row)| row).collect()
}
