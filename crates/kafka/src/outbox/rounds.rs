//! Chooses the events that can be sent together, so that none passes an earlier one of its key.
//!
//! Kafka refuses a whole batch for one bad record, and librdkafka normally renumbers and sends the batches behind it. A
//! *gapless* producer stops instead, and the broker rejects those batches by their sequence numbers. But a broker checks the
//! numbers only once the partition has a batch of that producer, and a stopped producer must be replaced.
//!
//! So a key's first event, which may be one that keeps failing, takes the ordinary producer. Its second takes the gapless
//! one, and when that is acknowledged, the rest follow at once.

use std::collections::HashMap;

use handstamp_core::record::NewEvent;
use handstamp_core::sink::Sent;

/// The producer that sends an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProducerKind {
    Ordinary,
    Gapless,
    /// It gives each event a batch of its own, so that an error is that event's.
    Isolating,
}

/// What a key's next event may do.
#[derive(Clone, Copy)]
enum Next {
    Wait,
    SendOne(ProducerKind),
    SendAll,
}

/// The progress of one call of the sink.
pub(super) struct Rounds {
    /// For each event, the index of the first with its topic and key. Without a key, its own.
    first_of_key: Vec<usize>,
    pub results: Vec<Sent>,
    /// The producer of each event's last attempt, or `Isolating` if its next needs that.
    pub producers: Vec<ProducerKind>,
    /// Whether each event's last attempt followed an acknowledged one of its key on the same producer.
    pub is_pipelined: Vec<bool>,
    /// Whether the gapless producer has stopped. The remaining events then go one per key.
    pub has_gap: bool,
}

impl Rounds {
    pub fn new(events: &[&NewEvent]) -> Self {
        let mut firsts = HashMap::new();
        let first_of_key = events.iter().enumerate().map(|(index, event)| match &event.key {
            Some(key) => *firsts.entry((&event.topic, key)).or_insert(index),
            None => index,
        });
        let first_of_key = first_of_key.collect();
        let results = events.iter().map(|_| Sent::Pending).collect();
        Self {
            first_of_key,
            results,
            producers: vec![ProducerKind::Ordinary; events.len()],
            is_pipelined: vec![false; events.len()],
            has_gap: false,
        }
    }

    /// Passes the next round's events to `enqueue`, which returns whether the producer took the event.
    pub fn start<E>(
        &mut self,
        mut enqueue: impl FnMut(usize, ProducerKind) -> Result<bool, E>,
    ) -> Result<(), E> {
        use ProducerKind::{Gapless, Isolating, Ordinary};
        let mut keys = vec![Next::SendOne(Ordinary); self.first_of_key.len()];
        for (index, &first) in self.first_of_key.iter().enumerate() {
            let next = &mut keys[first];
            let producer = &mut self.producers[index];
            self.is_pipelined[index] = matches!(next, Next::SendAll);
            *next = match (*next, &self.results[index]) {
                (Next::Wait, _) | (_, Sent::Refused { .. } | Sent::Unknown(_)) => Next::Wait,
                (_, Sent::Acknowledged) if self.has_gap => Next::SendOne(Ordinary),
                (_, Sent::Acknowledged) if *producer == Gapless => Next::SendAll,
                (_, Sent::Acknowledged) => Next::SendOne(Gapless),
                (Next::SendOne(kind), Sent::Pending) => {
                    *producer = if *producer == Isolating { Isolating } else { kind };
                    enqueue(index, *producer)?;
                    Next::Wait
                }
                (Next::SendAll, Sent::Pending) => {
                    *producer = Gapless;
                    if enqueue(index, Gapless)? { Next::SendAll } else { Next::Wait }
                }
            };
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::ProducerKind::{Gapless, Isolating, Ordinary};
    use super::*;
    use handstamp_core::record::Record;

    fn event(key: Option<&str>) -> NewEvent {
        key.into_iter().fold(Record::to("t"), Record::key).into_event(|| "id".into()).unwrap()
    }

    /// Runs a round in which every event but `full` is acknowledged.
    fn round(rounds: &mut Rounds, full: Option<usize>) -> Vec<(usize, ProducerKind)> {
        let mut sent = Vec::new();
        let enqueue = |index, kind| {
            sent.push((index, kind));
            Ok::<_, ()>(Some(index) != full)
        };
        rounds.start(enqueue).unwrap();
        for &(index, _) in sent.iter().filter(|(index, _)| Some(*index) != full) {
            rounds.results[index] = Sent::Acknowledged;
        }
        sent
    }

    #[test]
    fn a_key_is_pipelined_only_after_the_gapless_producer_has_reached_its_partition() {
        let (keyed, keyless) = (event(Some("a")), event(None));
        let events = [&keyed, &keyless, &keyless, &keyed, &keyed, &keyed, &keyed, &keyed];
        let mut rounds = Rounds::new(&events);
        rounds.producers[0] = Isolating;
        assert_eq!(round(&mut rounds, None), [(0, Isolating), (1, Ordinary), (2, Ordinary)]);
        assert_eq!(round(&mut rounds, None), [(3, Gapless)]);
        assert_eq!(round(&mut rounds, Some(5)), [(4, Gapless), (5, Gapless)]);
        rounds.has_gap = true;
        assert_eq!(round(&mut rounds, None), [(5, Ordinary)]);
        rounds.results[6] = Sent::Unknown(String::new());
        assert_eq!(round(&mut rounds, None), []);
    }
}
