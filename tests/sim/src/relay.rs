//! Checks the order of a relay's rounds, while the broker refuses events and transactions commit between the reads.

use std::collections::{BTreeMap, HashSet};

use handstamp_flow::Millis;
use handstamp_flow::relay::SendOutcome::{Acknowledged, Pending, RecordRefused, Unknown};
use handstamp_flow::relay::{
    Attempt, EventRow, OutboxKey, Read, ReadKind, ReadPart, Readiness, RelayRoundRobin, Round, Selection,
};

use crate::check::{Checked, ensure};
use crate::random::Random;
use crate::report::Invariant;

const SHARDS: [i16; 2] = [0, 1];
const FAULTY_ROUNDS: usize = 30;

pub(crate) struct RelayWorld {
    random: Random,
    trace: bool,
    /// Whether writes and faults have ended.
    is_quiet: bool,
    last_id: i64,
    uncommitted: Vec<EventRow>,
    /// In the order of their commits.
    events: Vec<EventRow>,
}

impl RelayWorld {
    pub(crate) fn new(seed: u64, trace: bool) -> Self {
        let random = Random::new(seed);
        Self { random, trace, is_quiet: false, last_id: 0, uncommitted: Vec::new(), events: Vec::new() }
    }

    pub(crate) fn run(&mut self) -> Checked {
        let mut round_robin = RelayRoundRobin::default();
        for _ in 0..FAULTY_ROUNDS {
            self.round(&mut round_robin)?;
        }
        self.is_quiet = true;
        self.events.append(&mut self.uncommitted);
        while !self.events.is_empty() {
            let before = self.events.len();
            self.round(&mut round_robin)?;
            ensure(self.events.len() < before, Invariant::Liveness, || format!("{before} events are left"))?;
        }
        Ok(())
    }

    fn round(&mut self, round_robin: &mut RelayRoundRobin) -> Checked {
        for event in &mut self.events {
            if event.readiness == Readiness::Deferred && (self.is_quiet || self.random.chance(200)) {
                event.readiness = Readiness::Refused;
            }
        }
        let (size, key_share) = (self.random.pick(&[2, 8, 32]), self.random.pick(&[1, 3, 32]));
        let round = Round { size, key_share, ..Round::default() };
        self.write();
        let (mut selection, read) = Selection::new(round_robin, &round, &SHARDS, usize::MAX);
        let topics = self.walk(&selection.topics(self.read(&read)));
        let keys = self.walk(&selection.keys(&topics));
        self.write();
        let walked = self.read(&selection.events(&keys));
        let (rows, _) = selection.finish(walked);
        if self.trace {
            println!("relay: {round:?} sends {rows:?}");
        }
        self.check_order(&rows)?;
        round_robin.finish(&round, &self.send(&rows), Millis(0));
        Ok(())
    }

    /// Writes some events, and commits some in any order.
    fn write(&mut self) {
        while !self.is_quiet && self.random.chance(700) {
            let (shard, topic) = (self.random.pick(&SHARDS), self.random.pick(&["a", "b"]).to_owned());
            let key = OutboxKey { shard, topic, value: vec![self.random.pick(&[0, 0, 1, 2])] };
            self.last_id += 1;
            self.uncommitted.push(EventRow { key, id: self.last_id, bytes: 1, readiness: Readiness::Ready });
            while !self.uncommitted.is_empty() && self.random.chance(550) {
                let index = self.random.index(self.uncommitted.len());
                self.events.push(self.uncommitted.swap_remove(index));
            }
        }
    }

    fn read(&self, read: &Read) -> Vec<EventRow> {
        let mut found = Vec::new();
        for ReadPart { start, limit } in &read.parts {
            let mut rows: Vec<_> = self.events.iter().filter(|row| row.key.shard == start.shard).collect();
            rows.retain(|row| read.kind == ReadKind::Oldest || row.key == *start);
            rows.sort_by_key(|row| row.id);
            found.extend(rows.into_iter().take(*limit).cloned());
        }
        found
    }

    /// Returns blocked keys too, as the database does when it gives up among them.
    fn walk(&self, read: &Read) -> Vec<OutboxKey> {
        let mut found = Vec::new();
        for ReadPart { start, limit } in &read.parts {
            let mut next = BTreeMap::new();
            for EventRow { key, .. } in self.events.iter().filter(|row| row.key.shard == start.shard) {
                if read.kind == ReadKind::Topics {
                    next.insert((key.topic <= start.topic, key.topic.as_bytes()), key);
                } else if key.topic == start.topic {
                    next.insert((key.value <= start.value, key.value.as_slice()), key);
                }
            }
            found.extend(next.into_values().take(*limit).cloned());
        }
        found
    }

    /// An event must follow those of its key that were both written and committed before it.
    fn check_order(&self, rows: &[EventRow]) -> Checked {
        let mut sent = HashSet::<i64>::new();
        for row in rows {
            let mut earlier = self.events.iter().take_while(|other| other.id != row.id);
            let passed =
                earlier.find(|other| other.id < row.id && other.key == row.key && !sent.contains(&other.id));
            ensure(passed.is_none(), Invariant::Order, || format!("{row:?} overtakes {passed:?}"))?;
            ensure(sent.insert(row.id), Invariant::NoneTwice, || format!("a round repeats {row:?}"))?;
        }
        Ok(())
    }

    /// Sends each key's events up to its first failure, as a sink must, and stores the outcomes.
    fn send<'a>(&mut self, rows: &'a [EventRow]) -> Vec<Attempt<'a>> {
        let (mut failed, mut attempts) = (HashSet::<OutboxKey>::new(), Vec::new());
        for row in rows {
            let outcome = if failed.contains(&row.key) {
                Pending
            } else if !self.is_quiet && self.random.chance(250) {
                failed.insert(row.key.clone());
                self.random.pick(&[RecordRefused, Unknown])
            } else {
                Acknowledged
            };
            let index = self.events.iter().position(|event| event.id == row.id).expect("a stored event");
            if outcome == Acknowledged {
                self.events.remove(index);
            } else if outcome == RecordRefused {
                self.events[index].readiness = Readiness::Deferred;
            }
            attempts.push(Attempt { row, outcome, is_unanswered: false });
        }
        attempts
    }
}
