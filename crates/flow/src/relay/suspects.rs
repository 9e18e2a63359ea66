//! Tells an event that never gets an answer from an outage.
//!
//! A round's oldest unanswered event becomes a suspect, which is sent alone. It is held back once it has failed alone
//! twice although the broker acknowledges other events.

use std::collections::BTreeSet;

use super::round::SendOutcome;
use super::selection::{EventRow, Readiness};
use crate::Millis;

/// How often a suspect fails alone, on a working broker, before it is held back.
const MAX_FAILURES: u8 = 2;
const MAX_SUSPECTS: usize = 256;
/// The time between the retries of events that are held back. Each retry can occupy the sink until it times out.
const RETRY_SPACING: Millis = Millis(30_000);
const MAX_RETRY_DELAY: Millis = Millis(300_000);

/// An event of a round, and what became of it.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    pub row: EventRow<'a>,
    pub outcome: SendOutcome,
    /// Whether the outcome is unknown for lack of an answer. A broker that throttles has answered.
    pub is_unanswered: bool,
}

impl<'a> Attempt<'a> {
    pub(super) fn suspect(attempts: &[Self]) -> Option<EventRow<'a>> {
        let unanswered = attempts.iter().filter(|attempt| attempt.is_unanswered);
        unanswered.map(|attempt| attempt.row).min_by_key(|row| row.id)
    }
}

#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// The most recent one is last.
    events: Vec<Suspect>,
    last_retry: Millis,
}

#[derive(Debug)]
struct Suspect {
    id: i64,
    shard: i16,
    topic: String,
    key: Vec<u8>,
    has_failed_alone: bool,
    /// Its failures since the broker showed that it works. `None` while an outage may explain them.
    failures: Option<u8>,
}

impl Suspects {
    pub(super) fn contains(&self, id: i64) -> bool {
        self.events.iter().any(|suspect| suspect.id == id)
    }

    /// Returns the shard and key of each of a topic's suspects.
    pub(super) fn keys(&self, topic: &str) -> impl Iterator<Item = (i16, &[u8])> {
        let suspects = self.events.iter().filter(move |suspect| suspect.topic == topic);
        suspects.map(|suspect| (suspect.shard, &*suspect.key))
    }

    /// Records a round. If its only event must be held back, returns the delay before its retry.
    pub(super) fn record(&mut self, attempts: &[Attempt<'_>], now: Millis) -> Option<Millis> {
        if !self.events.is_empty() {
            self.record_answers(attempts);
        }
        let (row, is_alone) = (Attempt::suspect(attempts)?, attempts.len() == 1);
        let known = self.events.iter().position(|suspect| suspect.id == row.id);
        let failures = known.and_then(|index| self.events.remove(index).failures).map(|count| count + 1);
        if is_alone && (row.readiness == Readiness::Unanswered || failures >= Some(MAX_FAILURES)) {
            self.last_retry = (self.last_retry.max(now) + RETRY_SPACING).min(now + MAX_RETRY_DELAY);
            return Some(Millis(self.last_retry.0 - now.0));
        }
        if failures.is_none() && attempts.iter().all(|attempt| attempt.outcome != SendOutcome::Acknowledged) {
            for suspect in &mut self.events {
                suspect.failures = None;
            }
        }
        if self.events.len() >= MAX_SUSPECTS {
            self.events.remove(0);
        }
        let (topic, key) = (row.topic.to_owned(), row.key.to_owned());
        self.events.push(Suspect {
            id: row.id,
            shard: row.shard,
            topic,
            key,
            has_failed_alone: is_alone,
            failures,
        });
        None
    }

    fn record_answers(&mut self, attempts: &[Attempt<'_>]) {
        if let [Attempt { row, outcome, .. }] = attempts
            && !matches!(outcome, SendOutcome::Unknown | SendOutcome::Pending)
        {
            // If it had failed alone, an outage has ended, which explains the topic's other suspects too.
            let was_outage =
                self.events.iter().any(|suspect| suspect.id == row.id && suspect.has_failed_alone);
            self.events.retain(|suspect| suspect.id != row.id && !(was_outage && suspect.topic == row.topic));
        }
        let acknowledged = attempts.iter().filter(|attempt| attempt.outcome == SendOutcome::Acknowledged);
        let working: BTreeSet<_> = acknowledged.map(|attempt| attempt.row.topic).collect();
        for index in 0..self.events.len() {
            // Several suspects in a topic that delivers nothing point to the topic.
            let topic = self.events[index].topic.as_str();
            if working.contains(topic) || (!working.is_empty() && self.keys(topic).count() == 1) {
                self.events[index].failures.get_or_insert(0);
            }
        }
    }
}
