//! Relays on a model of the outbox that has keys, shards and open transactions, with a virtual clock.

use std::collections::{BTreeMap, BTreeSet};

use crate::Millis;
use crate::relay::SendOutcome::{Acknowledged, Pending, RecordRefused, TopicRefused, Unknown};
use crate::relay::{
    Attempt, EventRow, Read, Readiness, RelayRoundRobin, RelayScheduler, Round, RoundResult, RoundShape,
    Selection, SendOutcome, ShardLimits,
};

pub(super) const TIMEOUT: u64 = 5_000;
/// The time that a round spends in the database.
const OVERHEAD: u64 = 10;
const TOPICS: [&str; 4] = ["0", "1", "2", "3"];

#[derive(Clone, Copy, Debug)]
pub(super) struct Event {
    pub(super) id: i64,
    pub(super) topic: usize,
    pub(super) key: [u8; 4],
    shard: i16,
    /// The last id that had been written when it committed. It need not precede the events up to that one.
    committed_at: i64,
    retry_at: Option<u64>,
    is_unanswered: bool,
}

/// Returns the duration and the outcomes of a round.
pub(super) trait Broker: Fn(&[Event]) -> (u64, Vec<SendOutcome>) {}
impl<F: Fn(&[Event]) -> (u64, Vec<SendOutcome>)> Broker for F {}

/// Takes one event of each key per round trip, and starts none after half the timeout.
pub(super) fn stepwise(round_trip: u64, outcome: impl Fn(&Event) -> SendOutcome) -> impl Broker {
    move |events: &[Event]| {
        let (mut keys, mut took) = (BTreeMap::<_, (u64, bool)>::new(), 0);
        let send = |event: &Event| {
            let (elapsed, has_failed) = keys.entry((event.topic, event.key)).or_default();
            if *has_failed || *elapsed >= TIMEOUT / 2 {
                return Pending;
            }
            let outcome = outcome(event);
            (*elapsed, *has_failed) = (*elapsed + round_trip, outcome != Acknowledged);
            took = took.max(if outcome == Unknown { TIMEOUT } else { *elapsed });
            outcome
        };
        let outcomes = events.iter().map(send).collect();
        (took, outcomes)
    }
}

/// Takes a whole round in one round trip.
pub(super) fn pipelined(round_trip: u64) -> impl Broker {
    move |events: &[Event]| (round_trip, vec![Acknowledged; events.len()])
}

#[derive(Default)]
pub(super) struct Outbox {
    /// The committed events of each shard.
    shards: Vec<BTreeMap<i64, Event>>,
    uncommitted: Vec<Event>,
    last_id: i64,
    relays: [(RelayScheduler, RelayRoundRobin); 2],
    pub(super) now: u64,
    pub(super) rounds: u64,
    pub(super) rows_read: usize,
    pub(super) sent: usize,
    /// The time spent in rounds that timed out.
    pub(super) timed_out: u64,
    /// The events that were blocked for getting no answer.
    pub(super) unanswered: BTreeSet<i64>,
    /// A shard that another relay has locked.
    pub(super) busy_shard: Option<i16>,
}

impl Outbox {
    /// Returns the outboxes of a sink and of Kafka on PostgreSQL.
    pub(super) fn both() -> [Self; 2] {
        [1, 64].map(Self::with_shards)
    }

    pub(super) fn with_shards(count: usize) -> Self {
        Self { shards: vec![BTreeMap::new(); count], ..Self::default() }
    }

    /// Writes an event in an open transaction.
    pub(super) fn begin(&mut self, topic: usize, key: u32) {
        self.last_id += 1;
        let shard = i16::try_from(usize::try_from(key).unwrap() % self.shards.len()).unwrap();
        let (id, key) = (self.last_id, key.to_be_bytes());
        self.uncommitted.push(Event {
            id,
            topic,
            key,
            shard,
            committed_at: 0,
            retry_at: None,
            is_unanswered: false,
        });
    }

    pub(super) fn commit(&mut self) {
        if let Some(event) = self.uncommitted.pop() {
            let event = Event { committed_at: self.last_id, ..event };
            self.shard(event.shard).insert(event.id, event);
        }
    }

    /// Commits an event for each key, and returns the last id.
    pub(super) fn write(&mut self, topic: usize, keys: impl IntoIterator<Item = u32>) -> i64 {
        for key in keys {
            self.begin(topic, key);
            self.commit();
        }
        self.last_id
    }

    /// Stores all events as refused until `retry_at`.
    pub(super) fn refuse_all(&mut self, retry_at: u64, is_unanswered: bool) {
        for event in
            self.shards.iter_mut().flat_map(BTreeMap::values_mut).filter(|event| event.retry_at.is_none())
        {
            (event.retry_at, event.is_unanswered) = (Some(retry_at), is_unanswered);
        }
    }

    /// Deletes an event, like an operator or another relay.
    pub(super) fn delete(&mut self, id: i64) {
        for shard in &mut self.shards {
            shard.remove(&id);
        }
    }

    /// Runs a relay, and calls `write` with the number of each second that passes.
    pub(super) fn run_writing(&mut self, seconds: u32, broker: &impl Broker, write: impl Fn(&mut Self, u32)) {
        let start = self.now;
        for second in 0..seconds {
            write(self, second);
            while self.now < start + u64::from(second + 1) * 1_000 {
                self.round(0, broker);
            }
        }
    }

    pub(super) fn count(&self, is_counted: impl Fn(&Event) -> bool) -> usize {
        self.shards.iter().flat_map(BTreeMap::values).filter(|event| is_counted(event)).count()
    }

    pub(super) fn has_suspects(&self) -> bool {
        self.relays[0].1.has_unconfirmed()
    }

    pub(super) fn shard_count(&self) -> usize {
        self.shards.len()
    }

    pub(super) fn left(&self) -> usize {
        self.shards.iter().map(BTreeMap::len).sum::<usize>() + self.uncommitted.len()
    }

    pub(super) fn has(&self, id: i64) -> bool {
        self.shards.iter().any(|shard| shard.contains_key(&id))
    }

    /// Runs a relay until `is_done`, and fails if that takes longer than `limit`.
    #[track_caller]
    pub(super) fn until(&mut self, limit: u64, broker: &impl Broker, is_done: impl Fn(&Self) -> bool) {
        let (deadline, shards) = (self.now + limit, self.shards.len());
        while !is_done(self) {
            assert!(self.now <= deadline, "{} events are left in {shards} shard(s)", self.left());
            self.round(0, broker);
        }
    }

    pub(super) fn run_for(&mut self, duration: u64, broker: &impl Broker) {
        let end = self.now + duration;
        self.until(duration, broker, |outbox| outbox.now >= end);
    }

    /// Runs one round, and checks that it starts at the oldest event of each key and skips none.
    pub(super) fn round(&mut self, relay: usize, broker: &impl Broker) {
        let (mut scheduler, mut round_robin) = std::mem::take(&mut self.relays[relay]);
        let round = scheduler.start(Millis(self.now));
        round_robin
            .settle(String::new(), self.uncommitted.first().map_or(self.last_id, |event| event.id - 1));
        let (events, shape) = self.select(&round, &mut round_robin);
        let sent: Vec<_> = events.iter().map(|&(event, _)| event).collect();
        assert!(sent.len() <= round.size.into());
        self.check_order(&sent, shape.is_probe);
        self.now += OVERHEAD;
        let is_busy = |event: &Event| {
            self.busy_shard == Some(event.shard)
                && is_selected(event, &round)
                && is_due(event, &round, self.now)
        };
        let result = if sent.is_empty() && self.busy_shard.is_some() && self.count(is_busy) > 0 {
            RoundResult::Busy
        } else if sent.is_empty() {
            round_robin.found_nothing(&round, Millis(self.now));
            RoundResult::Empty
        } else {
            let (took, outcomes) = broker(&sent);
            (self.now, self.rounds) = (self.now + took, self.rounds + 1);
            self.timed_out += if took >= TIMEOUT { took } else { 0 };
            let attempt =
                |(event, &outcome)| Attempt { row: row(event), outcome, is_unanswered: outcome == Unknown };
            let attempts: Vec<_> = events.iter().zip(&outcomes).map(attempt).collect();
            if round_robin.finish(&attempts, Millis(self.now)) {
                self.unanswered.insert(sent[0].id);
                self.store(&sent, &[RecordRefused], true);
            } else {
                self.store(&sent, &outcomes, false);
            }
            let outcomes = sent.iter().map(|event| TOPICS[event.topic]).zip(outcomes).collect();
            RoundResult::Sent { outcomes, shape, send_time: Millis(took) }
        };
        self.now += scheduler.finish(&round, &result, Millis(self.now)).0;
        self.relays[relay] = (scheduler, round_robin);
    }

    /// Reads a round's events. While the locked shards have none to send, it locks the next ones.
    fn select(
        &mut self,
        round: &Round,
        round_robin: &mut RelayRoundRobin,
    ) -> (Vec<(Event, Readiness)>, RoundShape) {
        let limits = match self.shards.len() {
            1 => ShardLimits { events: 2_000, bytes: 8 << 20, keys: 100 },
            _ => ShardLimits { events: 1_000, bytes: 1 << 20, keys: 25 },
        };
        let (mut tried, mut events) = (Vec::new(), Vec::new());
        while tried.len() < self.shards.len() {
            let mut shards = self.lock(round, round_robin);
            shards.retain(|shard| !tried.contains(shard));
            if shards.is_empty() {
                break;
            }
            let mut selection = Selection::new(round_robin, round, &shards, &[], limits);
            while let Some(read) = selection.next_read() {
                let found = self.read(round, &read);
                let taken = selection.take(&found.iter().map(row).collect::<Vec<_>>());
                events.extend(
                    found.into_iter().zip(taken).filter_map(|(event, is_taken)| is_taken.then_some(event)),
                );
            }
            if !events.is_empty() {
                return (events, selection.shape());
            }
            tried.append(&mut shards);
        }
        (events, RoundShape::default())
    }

    fn shard(&mut self, shard: i16) -> &mut BTreeMap<i64, Event> {
        &mut self.shards[usize::from(shard.unsigned_abs())]
    }

    /// Picks some of the shards that have events for a round.
    fn lock(&mut self, round: &Round, round_robin: &mut RelayRoundRobin) -> Vec<i16> {
        let zeros = vec![0; self.shards.len()];
        if let Some(read) = round_robin.first_events(round, &zeros) {
            let found = self.read(round, &read);
            round_robin.raise_floors(round, &read, &found.iter().map(row).collect::<Vec<_>>());
        }
        let mut shards = Vec::new();
        for ((number, shard), floor) in (0..).zip(&self.shards).zip(round_robin.floors(round, &zeros)) {
            let mut events = shard.range(floor..).map(|(_, event)| event).inspect(|_| self.rows_read += 1);
            if events.any(|event| is_selected(event, round) && is_due(event, round, self.now)) {
                shards.push(number);
            }
        }
        shards.retain(|shard| self.busy_shard != Some(*shard));
        shards.sort_by_key(|&shard| shard < round_robin.first_shard(round));
        shards.truncate(round.size.min(16).into());
        shards
    }

    fn read(&mut self, round: &Round, read: &Read) -> Vec<(Event, Readiness)> {
        let topics: BTreeSet<_> =
            read.passed_topics.iter().map(|(shard, topic)| (*shard, &**topic)).collect();
        let keys: BTreeSet<_> =
            read.passed_keys.iter().map(|(shard, topic, key)| (*shard, &**topic, &**key)).collect();
        let mut found = Vec::new();
        for part in &read.shards {
            let (mut blocked, end) = (BTreeSet::new(), found.len() + usize::from(part.limit));
            for (_, event) in self.shards[usize::from(part.shard.unsigned_abs())].range(part.from..) {
                if found.len() == end {
                    break;
                }
                self.rows_read += 1;
                let is_blocked =
                    !is_due(event, round, self.now) || blocked.contains(&(event.topic, event.key));
                blocked.extend(event.retry_at.map(|_| (event.topic, event.key)));
                let topic = TOPICS[event.topic];
                let is_passed = topics.contains(&(part.shard, topic))
                    || keys.contains(&(part.shard, topic, &event.key[..]));
                if is_selected(event, round) && is_passed && event.id >= part.until {
                    found.push((*event, Readiness::Passed));
                    break;
                }
                if is_selected(event, round) && !is_passed && !(is_blocked && part.skips_blocked) {
                    let due = if event.is_unanswered { Readiness::Unanswered } else { Readiness::Ready };
                    found.push((*event, if is_blocked { Readiness::Blocked } else { due }));
                }
            }
        }
        found.sort_by_key(|(event, _)| event.id);
        found
    }

    fn check_order(&self, sent: &[Event], is_probe: bool) {
        let mut keys = BTreeMap::<_, Vec<_>>::new();
        for event in sent {
            keys.entry((event.topic, event.key)).or_default().push(event.id);
        }
        // This is quadratic, so it leaves out the large backlogs of the tests of cost.
        for shard in self.shards.iter().filter(|_| self.last_id <= 10_000) {
            for event in shard
                .values()
                .filter(|event| !is_probe || event.id >= sent[0].id || event.committed_at < sent[0].id)
            {
                if let Some(ids) = keys.get_mut(&(event.topic, event.key)).filter(|ids| !ids.is_empty()) {
                    assert_eq!(ids.remove(0), event.id, "an event overtakes {event:?}");
                }
            }
        }
        assert!(self.last_id > 10_000 || keys.values().all(Vec::is_empty), "a round repeats an event");
    }

    fn store(&mut self, sent: &[Event], outcomes: &[SendOutcome], is_unanswered: bool) {
        let retry_at = Some(self.now + RelayScheduler::REFUSAL_DELAY.0);
        for (&event, outcome) in sent.iter().zip(outcomes) {
            match outcome {
                Acknowledged => self.sent += usize::from(self.shard(event.shard).remove(&event.id).is_some()),
                RecordRefused | TopicRefused => {
                    let refused = Event { retry_at, is_unanswered, ..event };
                    self.shard(event.shard).insert(event.id, refused);
                }
                Pending | Unknown => {}
            }
        }
    }
}

fn is_selected(event: &Event, round: &Round) -> bool {
    round.topics.iter().any(|topic| topic == TOPICS[event.topic]) == round.is_isolated
}

fn is_due(event: &Event, round: &Round, now: u64) -> bool {
    event.retry_at.is_none_or(|due| round.retries && due <= now)
}

fn row((event, readiness): &(Event, Readiness)) -> EventRow<'_> {
    let Event { shard, id, topic, ref key, .. } = *event;
    EventRow { shard, id, topic: TOPICS[topic], key, bytes: 1, readiness: *readiness }
}
