//! What a relay remembers about its destination's events between rounds.

use std::collections::{HashMap, HashSet};

use super::read::{EventRow, OutboxKey, Read, ReadKind, ReadPart, Readiness};
use super::round::{Round, SendOutcome};
use super::suspects::{Attempt, Suspects};
use crate::Millis;

/// Bounds the memory for topics that no longer have events. Beyond it, every walk starts from the beginning.
const MAX_TOPICS: usize = 100_000;

/// Which shards, topics and keys were served last, and which events got no answer.
#[derive(Debug, Default)]
pub struct RelayRoundRobin {
    /// By the topic of an isolated round.
    pub(super) last_shards: HashMap<Option<String>, i16>,
    /// By shard.
    pub(super) last_topics: HashMap<i16, String>,
    /// By shard and topic.
    pub(super) last_keys: HashMap<(i16, String), Vec<u8>>,
    /// The current round's last shard, and the ids that its walk found.
    pub(super) last_shard: Option<i16>,
    pub(super) walked: HashSet<i64>,
    pub suspects: Suspects,
}

impl RelayRoundRobin {
    /// Takes each shard's oldest event. Returns the shards where the round can send that event, and a read that finds
    /// the other shards with events for it.
    pub fn ready_shards(&mut self, round: &Round, firsts: &[EventRow]) -> (Vec<i16>, Read) {
        for row in firsts {
            self.suspects.add_if_due(row);
        }
        let (ready, others): (Vec<_>, Vec<_>) = firsts.iter().partition(|row| self.may_send(round, row));
        let read = self.next_topics(round, others.iter().map(|row| (row.key.shard, 1)));
        (ready.iter().map(|row| row.key.shard).collect(), read)
    }

    /// Puts shards in the order of locking, which starts after the last shard of the previous such round.
    pub fn sort_shards(&self, round: &Round, shards: &mut [i16]) {
        let last = self.last_shards.get(&round.own_topic().cloned()).copied();
        shards.sort_by_key(|&shard| (Some(shard) <= last, shard));
    }

    /// Records a round's outcomes. Returns whether its only event must be stored as refused, because it gets no answer.
    pub fn finish(&mut self, round: &Round, attempts: &[Attempt<'_>], now: Millis) -> bool {
        if self.last_keys.len() + self.last_shards.len() > MAX_TOPICS {
            (self.last_keys, self.last_shards) = Default::default();
        }
        // Smaller rounds over the same events narrow down which of them fails.
        let repeats =
            attempts.len() > 1 && attempts.iter().all(|attempt| attempt.outcome == SendOutcome::Unknown);
        if let Some(shard) = self.last_shard.take().filter(|_| !repeats) {
            self.last_shards.insert(round.own_topic().cloned(), shard);
            let mut keys = HashSet::new();
            for Attempt { row: EventRow { key, id, .. }, outcome, .. } in attempts {
                let is_served = *outcome != SendOutcome::Pending || attempts.len() == 1;
                if is_served && self.walked.contains(id) && keys.insert(key) {
                    self.last_keys.insert((key.shard, key.topic.clone()), key.value.clone());
                    self.last_topics.extend((!round.is_isolated).then(|| (key.shard, key.topic.clone())));
                }
            }
        }
        self.suspects.record(attempts, now)
    }

    /// Returns whether a round that is no probe may send an event, unless an earlier one blocks it.
    pub(super) fn may_send(&self, round: &Round, row: &EventRow) -> bool {
        matches!(row.readiness, Readiness::Ready | Readiness::Refused)
            && round.includes(&row.key.topic)
            && !self.suspects.contains(row.id)
    }

    /// Asks each shard for this many of its next topics. An isolated round only asks whether its topic has a ready key.
    pub(super) fn next_topics(&self, round: &Round, shards: impl IntoIterator<Item = (i16, usize)>) -> Read {
        let parts = shards.into_iter().map(|(shard, limit)| {
            let topic = round.own_topic().or(self.last_topics.get(&shard)).cloned().unwrap_or_default();
            ReadPart { start: OutboxKey { shard, topic, value: Vec::new() }, limit }
        });
        if round.is_isolated {
            return self.next_keys(parts.map(|part| ReadPart { limit: 1, ..part }).collect());
        }
        Read { kind: ReadKind::Topics, parts: parts.collect(), suspects: self.suspects.ids() }
    }

    /// Asks for the next keys of each part's topic.
    pub(super) fn next_keys(&self, mut parts: Vec<ReadPart>) -> Read {
        for ReadPart { start, .. } in &mut parts {
            start.value =
                self.last_keys.get(&(start.shard, start.topic.clone())).cloned().unwrap_or_default();
        }
        Read { kind: ReadKind::Keys, parts, suspects: self.suspects.ids() }
    }
}
