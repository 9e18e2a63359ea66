//! Keeps the events that get no answer away from the others.
//!
//! An event that gets no answer, alone or while others of its topic do, becomes a suspect: rounds leave out its key,
//! and suspects are probed round-robin: a probe sends one of them alone. A suspect is stored as refused once it has
//! failed three times, over at least 30 seconds, with acknowledgements in its topic in between.

use std::collections::{BTreeMap, HashSet, VecDeque};

use super::read::{EventRow, OutboxKey, Read, ReadKind, ReadPart, Readiness};
use super::round::{Round, SendOutcome};
use crate::Millis;

const MAX_FAILURES: u8 = 3;
/// How long an event must get no answer before it is stored as refused. This outlasts a leader election.
const MIN_SILENCE: Millis = Millis(30_000);
/// Beyond this number, a new suspect replaces another. Every walk must read past each suspect.
const MAX_SUSPECTS: usize = 1_000;

/// An event of a round, and what became of it.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    pub row: &'a EventRow,
    pub outcome: SendOutcome,
    /// Whether the outcome is unknown for lack of an answer. A broker that throttles has answered.
    pub is_unanswered: bool,
}

/// Each suspect is the oldest event of its key, so a probe can send it without reading any other.
#[derive(Debug, Default)]
pub struct Suspects {
    /// In the order of their next probes.
    queue: VecDeque<Suspect>,
    ids: HashSet<i64>,
}

#[derive(Debug)]
struct Suspect {
    id: i64,
    key: OutboxKey,
    /// `None` once it is stored as refused.
    evidence: Option<Evidence>,
}

#[derive(Clone, Copy, Debug)]
struct Evidence {
    since: Millis,
    failures: u8,
    /// Whether its topic has had an acknowledgement since its last failure. Only then does the next one count.
    topic_works: bool,
}

impl Evidence {
    fn new(now: Millis) -> Self {
        Self { since: now, failures: 1, topic_works: false }
    }
}

impl Suspects {
    pub(super) fn contains(&self, id: i64) -> bool {
        self.ids.contains(&id)
    }

    /// Returns whether a suspect is not stored as refused.
    #[must_use]
    pub fn has_unconfirmed(&self) -> bool {
        self.queue.iter().any(|suspect| suspect.evidence.is_some())
    }

    pub(super) fn ids(&self) -> Vec<i64> {
        self.queue.iter().map(|suspect| suspect.id).collect()
    }

    /// Returns the id of the suspect that a round should probe, and a read of its key's first event for [`Self::confirm`].
    #[must_use]
    pub fn next(&self, round: &Round) -> Option<(i64, Read)> {
        let next = self.queue.iter().find(|suspect| round.probes && round.includes(&suspect.key.topic))?;
        let parts = vec![ReadPart { start: next.key.clone(), limit: 1 }];
        Some((next.id, Read { kind: ReadKind::Events, parts, suspects: Vec::new() }))
    }

    /// Returns the event to probe. Removes the suspect if another relay or an operator has sent, refused or dropped it.
    pub fn confirm(&mut self, id: i64, first: Option<EventRow>) -> Option<EventRow> {
        let probe = first.filter(|row| row.id == id && row.readiness != Readiness::Deferred);
        // It goes last now, because another relay may hold its shard.
        if probe.is_some() {
            self.put_last(id);
        } else {
            self.remove(id);
        }
        probe
    }

    /// Queues a key's first event, if it is stored as refused and is due for a probe.
    pub(super) fn add_if_due(&mut self, row: &EventRow) {
        if row.readiness == Readiness::Unanswered && self.ids.insert(row.id) {
            self.queue.push_back(Suspect::new(row, None));
        }
    }

    fn put_last(&mut self, id: i64) {
        let position = self.queue.iter().position(|suspect| suspect.id == id);
        let suspect = position.and_then(|position| self.queue.remove(position));
        self.queue.extend(suspect);
    }

    fn remove(&mut self, id: i64) {
        self.retain(|suspect| suspect.id != id);
    }

    /// Records a round. Returns whether its only event must be stored as refused.
    pub(super) fn record(&mut self, attempts: &[Attempt<'_>], now: Millis) -> bool {
        if let [attempt] = attempts
            && self.contains(attempt.row.id)
        {
            return self.record_probe(attempt, now);
        }
        let mut works = BTreeMap::<_, bool>::new();
        for Attempt { row, outcome, is_unanswered } in attempts {
            if *is_unanswered || *outcome == SendOutcome::Acknowledged {
                *works.entry(&row.key.topic).or_default() |= !is_unanswered;
            }
        }
        for Suspect { key, evidence, .. } in &mut self.queue {
            match (evidence, works.get(&key.topic)) {
                (Some(evidence), Some(true)) => evidence.topic_works = true,
                // An outage may explain its failures.
                (Some(evidence), Some(false)) => *evidence = Evidence::new(now),
                _ => {}
            }
        }
        if !attempts.iter().any(|attempt| attempt.is_unanswered) {
            return false;
        }
        let mut keys = HashSet::new();
        for Attempt { row, is_unanswered, .. } in attempts {
            // An acknowledged predecessor is sent again if its deletion fails, and a probe would overtake it.
            let is_oldest = keys.insert(&row.key);
            let is_suspect = is_oldest && *is_unanswered && (attempts.len() == 1 || works[&row.key.topic]);
            // A new suspect goes first, because it is the most likely to succeed.
            if is_suspect && self.ids.insert(row.id) {
                if self.queue.len() >= MAX_SUSPECTS
                    && let Some(last) = self.queue.pop_back()
                {
                    self.ids.remove(&last.id);
                }
                self.queue.push_front(Suspect::new(row, Some(Evidence::new(now))));
            }
        }
        false
    }

    fn record_probe(&mut self, &Attempt { row, is_unanswered, .. }: &Attempt<'_>, now: Millis) -> bool {
        let evidence =
            self.queue.iter().find(|suspect| suspect.id == row.id).and_then(|suspect| suspect.evidence);
        self.remove(row.id);
        if !is_unanswered {
            // An outage has probably ended. It explains the suspects that have not failed while their topic worked.
            self.retain(|other| {
                other.key.topic != row.key.topic || other.evidence.is_none_or(|other| other.failures > 1)
            });
            return false;
        }
        let Some(Evidence { since, failures, topic_works }) = evidence else { return true };
        let failures = failures.saturating_add(topic_works.into());
        if topic_works && failures >= MAX_FAILURES && now >= since + MIN_SILENCE {
            return true;
        }
        self.ids.insert(row.id);
        self.queue.push_back(Suspect::new(row, Some(Evidence { since, failures, topic_works: false })));
        false
    }

    fn retain(&mut self, keeps: impl Fn(&Suspect) -> bool) {
        self.queue.retain(|suspect| keeps(suspect) || !self.ids.remove(&suspect.id));
    }
}

impl Suspect {
    fn new(row: &EventRow, evidence: Option<Evidence>) -> Self {
        Self { id: row.id, key: row.key.clone(), evidence }
    }
}
