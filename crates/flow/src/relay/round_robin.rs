//! What a relay remembers about its destination's events between rounds.

use std::collections::{BTreeMap, BTreeSet};

use super::cursors::{Scope, ShardCursors, ShareState};
use super::round::{Round, SendOutcome};
use super::selection::{EventRow, Read, ShardRead};
use super::suspects::{Attempt, Suspects};
use crate::Millis;

/// The age from which an empty round discards the cursors. This finds a row that an operator inserted with a low id.
const LIFETIME: Millis = Millis(60_000);

/// Which topics and keys are served next, where each backlog starts, and which events got no answer.
#[derive(Debug, Default)]
pub struct RelayRoundRobin {
    shards: BTreeMap<i16, ShardCursors>,
    /// The shard that is served next, by [`own_topic`].
    first_shards: BTreeMap<String, i16>,
    /// That entry before the last round.
    last_round: (String, i16),
    epoch: String,
    settled: i64,
    expires_at: Option<Millis>,
    pub(super) suspects: Suspects,
    /// Whether the last selection found a suspect in a shard that it had not locked.
    pub(super) missed_suspect: bool,
}

impl RelayRoundRobin {
    /// Records the id up to which later reads see every event. `epoch` changes if the database may have lost commits.
    pub fn settle(&mut self, epoch: String, settled: i64) {
        if epoch != self.epoch || settled < self.settled {
            self.shards.clear();
            self.suspects = Suspects::default();
        }
        (self.epoch, self.settled) = (epoch, settled);
    }

    /// Records that a round found nothing to send.
    pub fn found_nothing(&mut self, round: &Round, now: Millis) {
        if !std::mem::take(&mut self.missed_suspect) && round.probes {
            self.suspects.remove_unconfirmed(&Scope::of(round));
        }
        if *self.expires_at.get_or_insert(now + LIFETIME) <= now {
            self.shards.clear();
            self.expires_at = None;
        }
    }

    /// Returns the lowest id that a round's events can have in each shard. `floors` has those of all topics.
    pub fn floors(&mut self, round: &Round, floors: &[i64]) -> Vec<i64> {
        let scope = Scope::of(round);
        let of_shard = |(shard, &floor): (i16, &i64)| {
            let cursors = self.shard(shard);
            cursors.prepare(&scope);
            cursors.floor(&scope).max(floor)
        };
        (0..).zip(floors).map(of_shard).collect()
    }

    /// Returns a read of each shard's first event, if the round would otherwise search through isolated topics. It needs
    /// no lock. Pass its rows to [`Self::raise_floors`].
    pub fn first_events(&mut self, round: &Round, floors: &[i64]) -> Option<Read> {
        (!round.is_isolated && !round.topics.is_empty()).then(|| {
            let first =
                |(shard, from)| ShardRead { shard, from, until: i64::MAX, limit: 1, skips_blocked: false };
            Read { shards: (0..).zip(self.floors(round, floors)).map(first).collect(), ..Read::default() }
        })
    }

    /// Records the result of [`Self::first_events`].
    pub fn raise_floors(&mut self, round: &Round, read: &Read, rows: &[EventRow<'_>]) {
        let (scope, horizon) = (Scope::of(round), self.horizon());
        for &ShardRead { shard, .. } in &read.shards {
            let first = rows.iter().find(|row| row.shard == shard);
            self.shard(shard).raise_floor(&scope, first.map_or(horizon, |row| row.id.min(horizon)));
        }
    }

    /// Records a round's outcomes. Returns whether its only event must be stored as refused, because it gets no answer.
    pub fn finish(&mut self, attempts: &[Attempt<'_>], now: Millis) -> bool {
        // Smaller rounds over the same events narrow down which of them fails.
        if attempts.len() > 1 && attempts.iter().all(|attempt| attempt.outcome == SendOutcome::Unknown) {
            self.first_shards.extend([self.last_round.clone()]);
        }
        let failed = attempts.iter().filter(|attempt| attempt.outcome == SendOutcome::Unknown);
        for (shard, topic) in
            failed.map(|Attempt { row, .. }| (row.shard, row.topic)).collect::<BTreeSet<_>>()
        {
            for cursor in
                self.shard(shard).topic(topic).all().filter(|cursor| cursor.share == ShareState::Current)
            {
                cursor.share = ShareState::Pending;
            }
        }
        self.suspects.record(attempts, now)
    }

    /// Returns whether an event that got no answer waits for a probe, without being stored as refused.
    #[must_use]
    pub fn has_unconfirmed(&self) -> bool {
        self.suspects.has_unconfirmed()
    }

    /// Returns the shard from which a round locks those that have events, in ascending order and wrapping around.
    #[must_use]
    pub fn first_shard(&self, round: &Round) -> i16 {
        let probe = round.probes.then(|| self.suspects.next(&Scope::of(round))).flatten();
        probe.map_or_else(|| self.next_shard(round), |(shard, _)| shard)
    }

    fn next_shard(&self, round: &Round) -> i16 {
        self.first_shards.get(own_topic(round)).copied().unwrap_or(0)
    }

    /// Makes the next such round start after these shards, which are in the order of locking.
    pub(super) fn pass_shards(&mut self, round: &Round, shards: &[i16]) {
        if !round.is_isolated {
            let shared = Scope::of(round);
            self.first_shards.retain(|topic, _| topic.is_empty() || !shared.contains(topic));
        }
        self.last_round = (own_topic(round).to_owned(), self.next_shard(round));
        self.first_shards.extend(shards.last().map(|last| (own_topic(round).to_owned(), last + 1)));
    }

    /// Returns the highest id that a cursor may have. An event above it can still commit late.
    pub(super) fn horizon(&self) -> i64 {
        self.settled + 1
    }

    pub(super) fn shard(&mut self, shard: i16) -> &mut ShardCursors {
        self.shards.entry(shard).or_default()
    }
}

/// Returns the topic of an isolated round. It is empty for a shared round.
fn own_topic(round: &Round) -> &str {
    round.topics.first().filter(|_| round.is_isolated).map_or("", String::as_str)
}
