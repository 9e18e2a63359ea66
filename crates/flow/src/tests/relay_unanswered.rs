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
fn an_unanswered_event_is_blocked_and_blocks_only_its_key() {
    for (id, timeouts) in [(1, 3), (2, 4), (30, 8), (51, 6)] {
        for mut outbox in Outbox::both() {
            let (ids, key) = ([id], u32::try_from(id).unwrap());
            let broker = choking_on(&ids);
            outbox.write(0, (1..=51).chain([key]));
            outbox.until(timeouts * (TIMEOUT + 1_500), &broker, |outbox| outbox.left() == 2);
            // Only answers between its failures rule out an outage.
            outbox.run_writing(70, &broker, |outbox, _| {
                outbox.write(0, [99]);
            });
            assert!(outbox.unanswered.iter().eq(&ids));
            outbox.until(16_000, &pipelined(20), |outbox| outbox.left() == 0);
        }
    }
}

#[test]
fn it_is_blocked_while_new_events_keep_coming() {
    for mut outbox in Outbox::both() {
        let broker = stepwise(20, |event| if event.id == 7 { Unknown } else { Acknowledged });
        for _ in 0..30 {
            outbox.write(0, 0..200);
            outbox.run_for(1_500, &broker);
        }
        assert!(outbox.unanswered.iter().eq(&[7]), "{:?}", outbox.unanswered);
        outbox.until(20_000, &broker, |outbox| outbox.left() == 30);
    }
}

#[test]
fn it_is_blocked_although_another_relay_often_has_its_shard() {
    for period in [12, 14, 16, 18, 25] {
        let (mut outbox, broker) = (Outbox::with_shards(64), choking_on(&[1]));
        outbox.write(0, [7]);
        outbox.run_writing(300, &broker, |outbox, second| {
            outbox.busy_shard = (second % period >= 7).then_some(7);
            outbox.write(0, [9]);
        });
        assert!(outbox.unanswered.iter().eq(&[1]), "{period}: {:?}", outbox.unanswered);
    }
}

#[test]
fn a_topics_only_event_stays_unconfirmed_and_lets_a_new_one_pass() {
    let (mut outbox, broker) = (Outbox::with_shards(1), choking_on(&[1]));
    outbox.write(0, [0]);
    outbox.run_writing(120, &broker, |outbox, _| {
        outbox.write(1, [0]);
    });
    assert!(outbox.unanswered.is_empty() && outbox.has_suspects());
    outbox.write(0, [1]);
    outbox.until(21_000, &broker, |outbox| outbox.left() == 1);
}

#[test]
fn several_unanswered_events_leave_most_of_the_time_to_the_others() {
    for mut outbox in Outbox::both() {
        let broker = choking_on(&[1, 2, 3, 4, 5, 6]);
        outbox.write(0, 0..6);
        let mut waits = Vec::new();
        while waits.len() < 400 {
            let (id, start) = (outbox.write(0, [100]), outbox.now);
            outbox.until(60_000, &broker, |outbox| !outbox.has(id));
            waits.push(outbox.now - start);
            outbox.run_for(1_000, &broker);
        }
        assert!(outbox.unanswered.iter().copied().eq(1..=6), "{:?}", outbox.unanswered);
        assert!(waits[100..].iter().all(|&wait| wait <= TIMEOUT + 500), "{waits:?}");
        let before = outbox.rounds;
        outbox.run_for(300_000, &broker);
        assert!((14..=16).contains(&(outbox.rounds - before)), "{}", outbox.rounds - before);
    }
}

#[test]
fn outages_block_no_event_and_end_at_once() {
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
fn an_outage_that_returns_blocks_no_event() {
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
fn a_topics_outage_blocks_none_of_its_events() {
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

/// Times out on these events, and acknowledges the others.
fn ignoring(is_ignored: impl Fn(&Event) -> bool) -> impl Broker {
    stepwise(20, move |event| if is_ignored(event) { Unknown } else { Acknowledged })
}

fn is_in_dead_partition(event: &Event) -> bool {
    event.topic == 0 && u32::from_be_bytes(event.key).is_multiple_of(3)
}

#[test]
fn events_that_failed_in_an_outage_pass_one_that_keeps_failing() {
    for mut outbox in Outbox::both() {
        outbox.write(0, [0, 64, 128]);
        outbox.run_for(30_000, &silent);
        outbox.run_writing(180, &ignoring(|event| event.id == 1), |outbox, second| {
            outbox.write(0, [64, 128].into_iter().filter(|_| second % 30 == 0));
            outbox.write(1, [0]);
        });
        assert_eq!(outbox.count(|event| event.topic == 0), 1);
        assert!(outbox.unanswered.iter().eq(&[1]), "{:?}", outbox.unanswered);
    }
}

#[test]
fn a_short_partial_outage_blocks_no_event() {
    // The events that work belong to the same topic, or to another.
    for topic in [0, 1] {
        for mut outbox in Outbox::both() {
            let broker = |events: &[Event]| {
                (5, events.iter().map(|event| if event.id == 1 { Unknown } else { Acknowledged }).collect())
            };
            outbox.write(0, [0]);
            while outbox.now < 20_000 {
                outbox.write(topic, [1]);
                outbox.round(0, &broker);
            }
            assert!(outbox.unanswered.is_empty());
            outbox.until(1_500, &pipelined(20), |outbox| outbox.left() == 0);
        }
    }
}

#[test]
fn an_outage_after_one_answer_blocks_no_event() {
    for failures in 1..4 {
        for mut outbox in Outbox::both() {
            outbox.write(0, [0, 1]);
            outbox.until(30_000, &silent, |outbox| outbox.rounds == failures);
            outbox.until(30_000, &ignoring(|event| event.id == 1), |outbox| outbox.left() == 1);
            outbox.run_for(120_000, &silent);
            assert!(outbox.unanswered.is_empty());
            outbox.until(16_000, &pipelined(20), |outbox| outbox.left() == 0);
        }
    }
}

#[test]
fn a_dead_partition_blocks_only_its_keys_until_it_returns() {
    for (shards, keys, seconds) in [(1, 60, 1_800), (64, 30, 600), (1, 300, 3_600)] {
        let mut outbox = Outbox::with_shards(shards);
        outbox.run_writing(seconds, &ignoring(is_in_dead_partition), |outbox, second| {
            outbox.write(0, [second % keys]);
            outbox.write(1, [1]);
        });
        let (healthy, share) =
            (outbox.count(|event| !is_in_dead_partition(event)), outbox.timed_out * 100 / outbox.now);
        assert!(healthy <= 20 && share <= 30, "{keys} keys: {healthy} left, {share} %");
        outbox.until(30_000, &pipelined(20), |outbox| outbox.left() == 0);
    }
}

#[test]
fn retries_take_a_quarter_of_the_time_and_reach_every_event() {
    for (shards, events) in [(1, 10), (1, 60), (64, 20)] {
        let mut outbox = Outbox::with_shards(shards);
        let last = outbox.write(0, 0..=events);
        outbox.refuse_all(0, true);
        outbox.run_writing(21 * events + 20, &ignoring(|event| event.id < last), |outbox, _| {
            outbox.write(1, [1]);
        });
        assert!(outbox.timed_out * 100 / outbox.now <= 26, "{events}: {}", outbox.timed_out);
        assert!(!outbox.has(last));
    }
}

#[test]
fn a_blocked_event_is_retried_behind_many_refused_keys() {
    let mut outbox = Outbox::with_shards(64);
    outbox.write(0, (1..=30).map(|n| n * 64));
    outbox.refuse_all(u64::MAX, false);
    let blocked = outbox.write(0, [0]);
    outbox.refuse_all(0, true);
    let healthy = outbox.write(0, [6_400]);
    for _ in 0..10 {
        outbox.write(0, [1, 2]);
        outbox.round(0, &pipelined(20));
    }
    assert!(!outbox.has(blocked) && !outbox.has(healthy));
}

#[test]
fn a_deleted_suspect_is_forgotten() {
    for mut outbox in Outbox::both() {
        let first = outbox.write(0, [0]);
        outbox.run_for(8_000, &silent);
        outbox.delete(first);
        outbox.run_for(2_000, &silent);
        assert!(!outbox.has_suspects());

        let second = outbox.write(0, [1]);
        outbox.run_writing(120, &ignoring(|event| event.id == second), |outbox, _| {
            outbox.write(0, [2]);
        });
        assert!(outbox.unanswered.iter().eq(&[second]));
    }
}

#[test]
fn a_new_relay_sends_a_blocked_event_in_its_first_round() {
    for mut outbox in Outbox::both() {
        outbox.write(0, [0]);
        outbox.refuse_all(0, true);
        outbox.round(0, &pipelined(20));
        assert_eq!(outbox.left(), 0);
    }
}
