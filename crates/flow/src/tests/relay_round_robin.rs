//! Topics and keys are served round-robin, in order, at a cost that does not depend on the backlog.

use proptest::prelude::*;

use super::relay_model::{Broker, Event, Outbox, pipelined, stepwise};
use crate::relay::SendOutcome::{Acknowledged, RecordRefused, TopicRefused, Unknown};

fn distant() -> impl Broker {
    stepwise(20, |_| Acknowledged)
}

/// Returns the keys of these backlogs: one key, ten in a row, and fifty that alternate.
fn backlogs(events: u32) -> [Vec<u32>; 3] {
    [(1, 1), (events / 10, 10), (1, 50)].map(|(run, keys)| (0..events).map(|n| n / run % keys).collect())
}

#[test]
fn an_event_waits_for_no_other_keys_backlog() {
    for keys in [4_000, 40_000].into_iter().flat_map(backlogs) {
        for mut outbox in Outbox::both() {
            outbox.write(0, keys.clone());
            // These keys share the first one's shard.
            for (topic, key) in [(1, 0), (0, 64), (0, 128), (1, 0)] {
                let id = outbox.write(topic, [key]);
                // Fifty keys need four rounds of 16 shards.
                let limit = if keys[1] == 0 || outbox.shard_count() == 1 { 1_000 } else { 2_500 };
                outbox.until(limit, &distant(), |outbox| !outbox.has(id));
            }
        }
    }
}

#[test]
fn a_round_on_a_distant_broker_lasts_half_a_second() {
    let mut outbox = Outbox::with_shards(1);
    outbox.write(0, [0; 4_000]);
    outbox.run_for(20_000, &distant());
    assert!((38..=41).contains(&outbox.rounds), "{}", outbox.rounds);
}

#[test]
fn a_topic_waits_for_no_other_topics_many_keys() {
    for mut outbox in Outbox::both() {
        outbox.write(0, 0..200_000);
        let id = outbox.write(1, [0]);
        outbox.until(500, &distant(), |outbox| !outbox.has(id));
    }
}

#[test]
fn a_small_backlog_waits_for_no_large_one() {
    // The other key's events follow the large backlog, or are spread through it.
    for step in [10, 25, 40, 200] {
        let mut outbox = Outbox::with_shards(1);
        outbox.write(0, (1..=step * 200).map(|n| u32::from(n % step == 0)));
        let id = outbox.write(0, [1; 100]);
        outbox.until(7_000, &distant(), |outbox| !outbox.has(id));
    }
}

#[test]
fn a_backlog_that_fills_every_round_leaves_others_a_quarter_of_it() {
    // The backlog's number of keys, and the topic and number of keys of the others.
    for (backlog_keys, topic, keys) in [(1, 0, 1), (1, 0, 1_000), (20_000, 1, 1_000)] {
        let mut outbox = Outbox::with_shards(1);
        outbox.write(0, (0..20_000).map(|n| n % backlog_keys));
        outbox.run_for(120, &pipelined(20));
        outbox.write(topic, (0..1_000).map(|n| 1 + n % keys));
        outbox.run_for(60, &pipelined(20));
        assert_eq!(outbox.count(|event| event.id > 20_000), 0, "{backlog_keys}, {keys}");
    }
}

#[test]
fn shares_keep_the_throughput() {
    // Each limit is a tenth above the time that rounds in write order take.
    for (keys, limit) in [(1, 88_000), (10, 8_800), (4_000, 66)] {
        let mut outbox = Outbox::with_shards(1);
        outbox.write(0, (0..4_000).map(|n| n % keys));
        outbox.until(limit, &distant(), |outbox| outbox.left() == 0);
    }
    for keys in [1, 50, 1_000, 100_000] {
        let mut outbox = Outbox::with_shards(1);
        outbox.write(0, (0..100_000).map(|n| n % keys));
        outbox.until(55 * 30, &pipelined(20), |outbox| outbox.left() == 0);
    }
}

#[test]
fn latency_alone_does_not_keep_shares_small() {
    let mut outbox = Outbox::with_shards(1);
    outbox.write(0, vec![0; 20_000]);
    outbox.until(30 * 900, &pipelined(900), |outbox| outbox.left() == 0);
}

#[test]
fn a_round_reads_no_more_of_a_larger_backlog() {
    for first in [Acknowledged, RecordRefused, TopicRefused] {
        let broker = stepwise(20, move |event| if event.topic == 0 { first } else { Acknowledged });
        for shards in [1, 64] {
            let [small, large] = [20_000, 80_000].map(|events| {
                let mut outbox = Outbox::with_shards(shards);
                outbox.write(0, vec![0; events]);
                outbox.run_for(5_000, &broker);
                outbox.rows_read = 0;
                for key in 0..40 {
                    let id = outbox.write(1, [key]);
                    outbox.until(1_000, &broker, |outbox| !outbox.has(id));
                }
                outbox.rows_read
            });
            assert!(large <= small + 100, "{first:?}, {shards} shard(s): {small} and {large} rows");
        }
    }
}

#[test]
fn the_rows_read_per_event_do_not_grow_with_the_backlog() {
    let many = |events| [(0..events).collect(), (0..events).map(|n| n % 640).collect()];
    for keys in backlogs(40_000).into_iter().chain(many(40_000)) {
        for mut outbox in Outbox::both() {
            outbox.write(0, keys.clone());
            outbox.until(10_000, &pipelined(20), |outbox| outbox.left() == 0);
            assert!(outbox.rows_read <= 4 * outbox.sent, "{} rows, keys {:?}", outbox.rows_read, &keys[..3]);
        }
    }
}

#[test]
fn a_blocked_key_does_not_slow_down_the_next_one() {
    let mut outbox = Outbox::with_shards(1);
    let broker = |events: &[Event]| {
        (
            20,
            events
                .iter()
                .map(|event| if event.key == [0; 4] { RecordRefused } else { Acknowledged })
                .collect(),
        )
    };
    outbox.write(0, [0; 20]);
    outbox.write(0, vec![1; 40_000]);
    outbox.until(1_500, &broker, |outbox| outbox.left() == 20);
}

#[test]
fn a_new_event_passes_any_number_of_refused_ones() {
    for mut outbox in Outbox::both() {
        let broker = stepwise(20, |event| if event.id <= 9_000 { RecordRefused } else { Acknowledged });
        outbox.write(0, (0..9_000).map(|n| n / 2));
        outbox.run_for(2_000, &broker);
        let id = outbox.write(0, [10_000]);
        outbox.until(1_000, &broker, |outbox| !outbox.has(id));
    }
}

#[test]
fn a_walk_passes_many_blocked_keys_over_several_rounds() {
    for mut outbox in Outbox::both() {
        let broker = pipelined(20);
        outbox.write(0, 0..30_000);
        outbox.refuse_all(2_000, false);
        outbox.write(0, 0..30_000);
        outbox.round(0, &broker);
        assert!(outbox.rows_read < 15_000, "{}", outbox.rows_read);
        let id = outbox.write(0, [30_000]);
        outbox.until(1_000, &broker, |outbox| !outbox.has(id));
        outbox.until(10_000, &broker, |outbox| outbox.left() == 0);
    }
}

#[test]
fn a_round_does_not_scan_blocked_events_for_each_of_its_keys() {
    let mut outbox = Outbox::with_shards(1);
    outbox.write(0, 1_000..1_150);
    outbox.refuse_all(u64::MAX, false);
    outbox.write(0, vec![1_000; 20_000]);
    outbox.write(0, (0..20_000).map(|n| n / 1_000));
    outbox.until(1_000, &pipelined(20), |outbox| outbox.sent == 20_000);
    let scans = outbox.rows_read / 20_000;
    assert!(
        scans <= 3 * usize::try_from(outbox.rounds).unwrap(),
        "{scans} scans in {} rounds",
        outbox.rounds
    );
}

#[test]
fn an_event_that_commits_late_is_sent_before_its_successor() {
    for mut outbox in Outbox::both() {
        outbox.write(0, [0; 2_000]);
        outbox.begin(0, 64);
        outbox.write(0, [0; 2_000]);
        outbox.run_for(2_000, &distant());
        outbox.commit();
        let id = outbox.write(0, [64]);
        outbox.until(1_000, &distant(), |outbox| !outbox.has(id) && !outbox.has(2_001));
    }
}

#[test]
fn large_events_make_small_rounds_that_reach_every_topic_and_key() {
    let mut outbox = Outbox::with_shards(1);
    outbox.event_bytes = 1 << 20;
    let ids = [outbox.write(0, (0..=1_000).map(|n| n / 50)), outbox.write(1, [0])];
    for round in 1..=3 {
        outbox.round(0, &pipelined(20));
        assert_eq!(outbox.sent, 8 * round);
    }
    assert!(!ids.iter().any(|&id| outbox.has(id)));
}

#[test]
fn an_open_transaction_hides_no_event() {
    for mut outbox in Outbox::both() {
        outbox.begin(1, 0);
        outbox.write(0, 0..100_000);
        outbox.until(1_600, &pipelined(20), |outbox| outbox.left() == 1);
        assert!(outbox.rows_read <= 7 * outbox.sent, "{}", outbox.rows_read);

        let broker = stepwise(20, |event| if event.key == [0; 4] { RecordRefused } else { Acknowledged });
        outbox.write(0, vec![0; 30_000]);
        let id = outbox.write(0, [64]);
        outbox.until(1_000, &broker, |outbox| !outbox.has(id));
    }
}

#[derive(Clone, Debug)]
enum Step {
    Write {
        topic: usize,
        first: u32,
        keys: u32,
        events: u32,
    },
    Begin {
        topic: usize,
        key: u32,
    },
    Commit,
    /// A relay's round, in which every `period`th event fails.
    Round {
        relay: usize,
        period: i64,
        fault: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let write = (0..3_usize, 0..4_u32, prop_oneof![1..4_u32, 1..200_u32], 1..160_u32);
    let round = (0..2_usize, 1..40_i64, 0..6_usize);
    prop_oneof![
        3 => write.prop_map(|(topic, first, keys, events)| Step::Write { topic, first, keys, events }),
        1 => (0..3_usize, 0..4_u32).prop_map(|(topic, key)| Step::Begin { topic, key }),
        1 => Just(Step::Commit),
        6 => round.prop_map(|(relay, period, fault)| Step::Round { relay, period, fault }),
    ]
}

proptest! {
    #[test]
    fn every_event_is_sent_in_the_order_of_its_key(shards in 1..4_usize, steps in prop::collection::vec(step(), 0..60)) {
        let mut outbox = Outbox::with_shards(shards);
        for step in &steps {
            match *step {
                Step::Write { topic, first, keys, events } => drop(outbox.write(topic, (0..events).map(|n| first + n % keys))),
                Step::Begin { topic, key } => outbox.begin(topic, key),
                Step::Commit => outbox.commit(),
                Step::Round { relay, period, fault } => {
                    let fault = [RecordRefused, TopicRefused, Unknown].get(fault).copied().unwrap_or(Acknowledged);
                    outbox.round(relay, &stepwise(100, |event| if event.id % period == 0 { fault } else { Acknowledged }));
                }
            }
        }
        for _ in &steps {
            outbox.commit();
        }
        outbox.until(400_000, &pipelined(20), |outbox| outbox.left() == 0);
    }
}
