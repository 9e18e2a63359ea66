use std::num::NonZeroU32;

use handstamp::{Disposition, apply};
use handstamp_inbox::apply::Consumer;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::retention::{Batch, Sweep, now};

use super::handlers::Credits;
use super::{Store, effects, execute, insert_keys, keys, new_database, processed_times};
use crate::database::Database;
use crate::messages::{Assigned, message, message_at};

const WEEK: i64 = 7 * 86_400;

const CREDITS: ConsumerId = ConsumerId(1);
const AUDIT: ConsumerId = ConsumerId(2);

async fn week_ago(database: &Database<Store>) -> ProcessedAt {
    now(&database.pool).await.unwrap().before(WEEK)
}

/// Seconds from the horizon, as keys are stamped.
fn from(horizon: ProcessedAt, seconds: i32) -> ProcessedAt {
    ProcessedAt(horizon.0 + seconds)
}

fn at_a_time(limit: u32) -> NonZeroU32 {
    NonZeroU32::new(limit).unwrap()
}

/// The batches of a pass to its end.
async fn pass(mut sweep: Sweep<Store>) -> Vec<Batch> {
    let mut batches = Vec::new();
    loop {
        batches.push(sweep.next_batch().await.unwrap());
        if batches.last().is_some_and(|batch| batch.finished) {
            return batches;
        }
    }
}

fn deleted(batches: &[Batch]) -> Vec<u64> {
    batches.iter().map(|batch| batch.deleted).collect()
}

#[tokio::test]
async fn expired_keys_are_deleted_in_batches() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, CREDITS, 25_000, from(horizon, -1)).await;
    insert_keys(&database, CREDITS, 100, from(horizon, 60)).await;
    let batches = pass(Sweep::new(&database.pool, CREDITS, horizon)).await;
    assert_eq!(deleted(&batches), [10_000, 10_000, 5_000, 0]);
    assert_eq!(keys(&database).await, 100);
}

#[tokio::test]
async fn interleaved_recent_keys_do_not_shrink_batches() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    for _ in 0..5 {
        insert_keys(&database, CREDITS, 20, from(horizon, 60)).await;
        insert_keys(&database, CREDITS, 50, from(horizon, -1)).await;
    }
    let batches = pass(Sweep::new(&database.pool, CREDITS, horizon).batches_of(at_a_time(100))).await;
    assert_eq!(deleted(&batches), [100, 100, 50, 0]);
    assert_eq!(keys(&database).await, 100);
}

#[tokio::test]
async fn the_cutoff_is_exclusive() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    for seconds in [-1, 0, 1] {
        insert_keys(&database, CREDITS, 1, from(horizon, seconds)).await;
    }
    pass(Sweep::new(&database.pool, CREDITS, horizon)).await;
    assert_eq!(processed_times(&database).await, [from(horizon, 0), from(horizon, 1)]);
}

#[tokio::test]
async fn keys_of_other_consumers_are_kept() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, CREDITS, 10, from(horizon, -1)).await;
    insert_keys(&database, AUDIT, 20, from(horizon, -1)).await;
    assert_eq!(deleted(&pass(Sweep::new(&database.pool, CREDITS, horizon)).await), [10, 0]);
    assert_eq!(keys(&database).await, 20);
}

#[tokio::test]
async fn a_pass_continues_through_long_runs_of_recent_keys() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, AUDIT, 100_000, from(horizon, -1)).await;
    insert_keys(&database, CREDITS, 1, from(horizon, -1)).await;
    let batches = pass(Sweep::new(&database.pool, CREDITS, horizon)).await;
    assert_eq!(deleted(&batches), [0, 1, 0]);
}

#[tokio::test]
async fn an_open_dead_letter_retains_its_key() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    for event in ["a", "b"] {
        apply::<Credits>(&database.pool, &message(event)).await.unwrap();
    }
    let expire = format!("UPDATE {{inbox}} SET at = {}", from(horizon, -1).0);
    execute(&database, &expire).await;
    let letter = "INSERT INTO {dead_letters} (consumer, reason, error, attempts, event_key, headers)
                  SELECT consumer, 'collision', 'another payload', 1, key, substr(key, 1, 0) FROM {inbox} ORDER BY key LIMIT 1";
    execute(&database, letter).await;
    let sweep = || pass(Sweep::new(&database.pool, CREDITS, horizon));
    assert_eq!(deleted(&sweep().await).iter().sum::<u64>(), 1);
    assert_eq!(keys(&database).await, 1);
    execute(&database, "UPDATE {dead_letters} SET closed_at = parked_at").await;
    assert_eq!(deleted(&sweep().await).iter().sum::<u64>(), 1);
}

#[tokio::test]
async fn a_new_pass_finishes_an_abandoned_one() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, CREDITS, 25, from(horizon, -1)).await;
    let sweep = || Sweep::new(&database.pool, CREDITS, horizon).batches_of(at_a_time(10));
    sweep().next_batch().await.unwrap();
    assert_eq!(keys(&database).await, 15);
    assert_eq!(deleted(&pass(sweep()).await), [10, 5, 0]);
}

#[tokio::test]
async fn concurrent_passes_delete_each_key_once() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, CREDITS, 2_500, from(horizon, -1)).await;
    let sweep = || pass(Sweep::new(&database.pool, CREDITS, horizon).batches_of(at_a_time(100)));
    let (one, other) = tokio::join!(sweep(), sweep());
    assert_eq!(deleted(&[one, other].concat()).iter().sum::<u64>(), 2_500);
    assert_eq!(keys(&database).await, 0);
}

#[tokio::test]
async fn a_finished_pass_reports_the_oldest_key() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, AUDIT, 1, from(horizon, 1)).await;
    for seconds in [-9, 7, -9, 5, -9, 6] {
        insert_keys(&database, CREDITS, 10, from(horizon, seconds)).await;
    }
    let batches = pass(Sweep::new(&database.pool, CREDITS, horizon).batches_of(at_a_time(10))).await;
    assert_eq!(batches.last().unwrap().oldest, Some(from(horizon, 5)));
}

#[tokio::test]
async fn an_emptied_inbox_has_no_oldest_key() {
    let database = new_database().await;
    let horizon = week_ago(&database).await;
    insert_keys(&database, CREDITS, 10, from(horizon, -1)).await;
    let batches = pass(Sweep::new(&database.pool, CREDITS, horizon)).await;
    assert_eq!(batches.last().unwrap().oldest, None);
}

#[tokio::test]
async fn a_redelivered_pruned_key_is_a_late_duplicate() {
    let database = new_database().await;
    let credits = Consumer::of::<Credits>(&());
    let assigned = Assigned::new(&database.pool, &credits).await;
    assigned.run(&credits, &message_at("evt-1", 0)).await.unwrap();
    execute(&database, "UPDATE {inbox} SET at = at - 1000000").await;
    let horizon = week_ago(&database).await;
    assert_eq!(deleted(&pass(Sweep::new(&database.pool, assigned.id, horizon)).await), [1, 0]);

    let again = assigned.run(&credits, &message_at("evt-1", 0)).await;
    assert_eq!(again.unwrap(), Disposition::LateDuplicate);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (1, 0));
}

#[tokio::test]
async fn sweeps_and_claims_use_the_same_clock() {
    let database = new_database().await;
    apply::<Credits>(&database.pool, &message("before")).await.unwrap();
    let now = now(&database.pool).await.unwrap().0;
    apply::<Credits>(&database.pool, &message("after")).await.unwrap();
    let processed_times = processed_times(&database).await;
    // A stamp is rounded to the nearest second.
    assert!(
        (processed_times[0].0 - 1..=processed_times[1].0).contains(&now),
        "{now} is not within {processed_times:?}"
    );
}
