//! An event that never gets an answer blocks only its key. An outage blames no event.

use super::relay_model::{Broker, Event, Outbox, TIMEOUT, pipelined, stepwise};
use crate::relay::SendOutcome::{self, Acknowledged, Unknown};

/// Times out as a whole if a round has one of these events.
fn choking_on(ids: &[i64]) -> impl Broker {
    move |events: &[Event]| {
        let chokes = events.iter().any(|event| ids.contains(&event.id));
        if chokes { silent(events) } else { pipelined(20)(events) }
    }
}

fn silent(events: &[Event]) -> (u64, Vec<SendOutcome>) {
    (TIMEOUT, vec![Unknown; events.len()])
}

#[test]
fn an_unanswered_event_is_held_back_and_blocks_only_its_key() {
    for (id, timeouts) in [(1, 1), (2, 2), (30, 5), (51, 5)] {
        for mut outbox in Outbox::both() {
            let (ids, key) = ([id], u32::try_from(id).unwrap());
            let broker = choking_on(&ids);
            outbox.write(0, (1..=51).chain([key]));
            // A small round locks few shards, so it may find only a suspect.
            let timeouts = timeouts + 2 * u64::from(outbox.shard_count() > 1);
            outbox.until(timeouts * (TIMEOUT + 1_500), &broker, |outbox| outbox.left() == 2);
            // Only an answer after its failure rules out an outage.
            outbox.write(0, [99]);
            outbox.until(4 * TIMEOUT, &broker, |outbox| !outbox.unanswered.is_empty());
            assert!(outbox.unanswered.iter().eq(&ids));
            outbox.until(31_000, &pipelined(20), |outbox| outbox.left() == 0);
        }
    }
}

#[test]
fn it_is_held_back_while_new_events_keep_coming() {
    for mut outbox in Outbox::both() {
        let broker = stepwise(20, |event| if event.id == 7 { Unknown } else { Acknowledged });
        for _ in 0..30 {
            outbox.write(0, 0..200);
            outbox.run_for(500, &broker);
        }
        assert!(outbox.unanswered.iter().eq(&[7]), "{:?}", outbox.unanswered);
        outbox.until(20_000, &broker, |outbox| outbox.left() == 30);
    }
}

#[test]
fn a_topics_only_event_is_held_back_if_other_topics_work() {
    let (mut outbox, broker) = (Outbox::with_shards(1), choking_on(&[1]));
    outbox.write(0, [0]);
    outbox.write(1, [0]);
    outbox.until(60_000, &broker, |outbox| outbox.unanswered.contains(&1));
    assert_eq!(outbox.left(), 1);
}

#[test]
fn several_unanswered_events_leave_most_of_the_time_to_the_others() {
    for mut outbox in Outbox::both() {
        let broker = choking_on(&[1, 2, 3, 4, 5, 6]);
        outbox.write(0, 0..6);
        let mut waits = Vec::new();
        while waits.len() < 600 {
            let (id, start) = (outbox.write(0, [100]), outbox.now);
            outbox.until(60_000, &broker, |outbox| !outbox.has(id));
            waits.push(outbox.now - start);
            outbox.run_for(1_000, &broker);
        }
        assert!(outbox.unanswered.iter().copied().eq(1..=6), "{:?}", outbox.unanswered);
        assert!(waits[100..].iter().all(|&wait| wait <= TIMEOUT + 500), "{waits:?}");
        let before = outbox.rounds;
        outbox.run_for(300_000, &broker);
        assert!((9..=11).contains(&(outbox.rounds - before)), "{}", outbox.rounds - before);
    }
}

#[test]
fn outages_hold_back_no_event_and_end_at_once() {
    for (topics, keys, took) in [(1, 1, TIMEOUT), (1, 500, TIMEOUT), (1, 500, 1), (4, 1, 1), (4, 7, TIMEOUT)]
    {
        for mut outbox in Outbox::both() {
            for _ in 0..3 {
                for topic in 0..topics {
                    outbox.write(topic, (0..500).map(|n| n % keys));
                }
                outbox.run_for(120_000, &|events: &[Event]| (took, vec![Unknown; events.len()]));
                outbox.until(1_500, &pipelined(1), |outbox| outbox.left() == 0);
            }
            assert!(outbox.unanswered.is_empty(), "{:?}", outbox.unanswered);
        }
    }
}

#[test]
fn an_outage_that_returns_holds_back_no_event() {
    for working_rounds in 1..8 {
        for mut outbox in Outbox::both() {
            outbox.write(0, 0..9_000);
            for _ in 0..3 {
                outbox.run_for(30_000, &silent);
                for _ in 0..working_rounds {
                    outbox.round(0, &pipelined(20));
                }
            }
            assert!(outbox.unanswered.is_empty(), "{working_rounds}: {:?}", outbox.unanswered);
        }
    }
}

#[test]
fn a_topics_outage_holds_back_none_of_its_events() {
    for mut outbox in Outbox::both() {
        let broker = stepwise(20, |event| if event.topic == 0 { Unknown } else { Acknowledged });
        outbox.write(0, 0..3);
        while outbox.now < 300_000 {
            outbox.write(1, [0]);
            outbox.run_for(1_000, &broker);
        }
        assert!(outbox.unanswered.is_empty(), "{:?}", outbox.unanswered);
    }
}
