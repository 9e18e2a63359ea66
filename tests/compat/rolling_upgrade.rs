//! Released and current workers share a group and a database under load. Run it with `./rolling-upgrade`.

mod harness;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use handstamp_tests::{TestTopic, eventually};
use tokio::time::MissedTickBehavior;

use harness::build::Build::{self, Current, Released};
use harness::build::Server;
use harness::database::{Database, Dialect};
use harness::events::Event;
use harness::{TIMEOUT, wait_until_consumed};

const PARTITIONS: i32 = 4;
/// A transactional, a stored and a leased handler, with the number of new events per tick for each.
const LOAD: [(&str, usize); 3] = [("orders", 10), ("reports", 1), ("charges", 1)];
const TICK: Duration = Duration::from_millis(100);

#[tokio::test]
async fn rolling_upgrade_applies_every_event_exactly_once() {
    let (database, topic) = (Database::new(Dialect::Postgres).await, TestTopic::create(PARTITIONS).await);
    let finished = Cell::new(false);
    let (events, workers) = tokio::join!(produce_until(&finished, &topic), async {
        let workers = upgrade(&database, &topic).await;
        finished.set(true);
        workers
    });
    wait_until_consumed(&topic, PARTITIONS).await;
    database.wait_for_count("handstamp.dead_letters WHERE reason = 'stored' AND closed_at IS NULL", 0).await;
    for worker in workers {
        worker.stop().await;
    }

    let (old, new) = (database.applied(Released, "").await, database.applied(Current, "").await);
    let expected: BTreeSet<_> =
        events.iter().map(|event| format!("{}:{}", event.consumer, event.id)).collect();
    let applied: BTreeSet<_> = old.iter().chain(&new).cloned().collect();
    let (old, new) = (old.len(), new.len());
    let (lost, twice) = (expected.difference(&applied).count(), old + new - applied.len());
    println!("{} events: {old} applied by the release, {new} by the current version", events.len());
    println!("{lost} lost, {twice} applied twice");
    assert_eq!((lost, twice), (0, 0), "(lost, applied twice)");
    assert_eq!(applied.len(), expected.len(), "events were applied under unexpected keys");
    assert_eq!(
        database.count("handstamp.dead_letters WHERE closed_at IS NULL").await,
        0,
        "open dead letters"
    );
}

/// Migrates under a released worker, adds a current worker, then restarts the released one.
async fn upgrade(database: &Database, topic: &TestTopic) -> [Server; 2] {
    let old = Released.worker(database, topic).await;
    wait_for_progress(database, Released).await;

    let before = database.count("handstamp.migrations").await;
    Current.migrate(database).await;
    let after = database.count("handstamp.migrations").await;
    println!("migrated from schema version {before} to {after}");
    wait_for_progress(database, Released).await;

    let new = Current.worker(database, topic).await;
    wait_for_progress(database, Current).await;
    wait_for_progress(database, Released).await;

    old.stop().await;
    wait_for_progress(database, Current).await;

    let old = Released.worker(database, topic).await;
    wait_for_progress(database, Released).await;
    wait_for_progress(database, Current).await;
    [old, new]
}

/// Waits until `build` has applied more events with each handler.
async fn wait_for_progress(database: &Database, build: Build) {
    for (consumer, per_tick) in LOAD {
        let target = database.applied(build, consumer).await.len() + 5 * per_tick;
        eventually(TIMEOUT, async || {
            let applied = database.applied(build, consumer).await.len();
            ensure!(applied >= target, "{build:?} applied {applied} {consumer}, expected {target}");
            Ok(())
        })
        .await;
    }
}

/// Produces events with two kinds of duplicates, and returns the distinct events.
///
/// On every other tick, each event is copied to a second partition, so that workers race for it, and an
/// earlier event is sent again. Events of the other ticks are sent once, so that a lost record shows.
async fn produce_until(finished: &Cell<bool>, topic: &TestTopic) -> Vec<Event> {
    let (mut events, mut duplicated) = (Vec::new(), Vec::new());
    let mut partitions = (0..PARTITIONS).cycle();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut with_duplicates = false;
    while !finished.get() {
        ticks.tick().await;
        with_duplicates = !with_duplicates;
        let mut records = Vec::new();
        for consumer in LOAD.into_iter().flat_map(|(consumer, count)| std::iter::repeat_n(consumer, count)) {
            let event = Event::new(consumer, &events.len().to_string());
            records.push(event.record());
            if with_duplicates {
                duplicated.push(event.record());
                records.extend([event.record(), duplicated[duplicated.len() / 2].clone()]);
            }
            events.push(event);
        }
        topic
            .produce_all(records.into_iter().zip(&mut partitions).map(|(record, to)| record.partition(to)))
            .await;
        // Rotate, so that each handler gets events on every partition.
        partitions.next();
    }
    events
}
