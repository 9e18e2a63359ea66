//! The timers of one topic and key become events in due order.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use handstamp::testing::published;
use handstamp::{Record, Timer, TimerName};
use handstamp_inbox::timers::oldest_due;

use super::both::timers::OUTBOX;
use super::{Store, execute, new_database};
use crate::database::Database;
use handstamp_inbox::timers::fire;

/// Sets a timer for each key, named and due by its place in the list, and makes them all overdue.
async fn overdue(keys: impl IntoIterator<Item = String>) -> Database<Store> {
    let database = new_database().await;
    let mut transaction = database.pool.begin().await.unwrap();
    for (place, key) in (0_u32..).zip(keys) {
        let record = Record::to("reminders").key(key).json(&place).unwrap();
        let timer = Timer::after(Duration::from_secs(place.into()), record).name(place.to_string());
        OUTBOX.schedule(&mut transaction, timer).await.unwrap();
    }
    transaction.commit().await.unwrap();
    execute(&database, "UPDATE {timers} SET due_ms = due_ms - 3600000").await;
    database
}

/// Returns the places of each key's events, in the outbox's order.
async fn fired(database: &Database<Store>) -> Vec<Vec<u32>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for event in published(&database.pool).await.unwrap() {
        keys.entry(event.message.key().map(<[u8]>::to_vec)).or_default().push(event.message.json().unwrap());
    }
    keys.into_values().collect()
}

#[tokio::test]
async fn several_processes_keep_the_order_of_a_backlog() {
    let database = overdue((0..2_000).map(|place| (place % 20).to_string())).await;
    join_all((0..3).map(async |_| {
        while let Some(oldest) = oldest_due(&database.pool, 0).await.unwrap().oldest {
            fire(&database.pool, oldest).await.unwrap();
        }
    }))
    .await;
    let keys = fired(&database).await;
    assert_eq!(keys.concat().len(), 2_000);
    assert!(keys.iter().all(|places| places.is_sorted()), "{keys:?}");
}

#[tokio::test]
async fn a_timer_that_is_being_cancelled_holds_back_only_its_key() {
    // The keys differ after the part that the index holds, and the whole would not fit in it.
    let long: String = (0..300).map(|_| uuid::Uuid::now_v7().to_string()).collect();
    let database = overdue(["a", "a", "a", "b"].map(|key| long.clone() + key)).await;
    let mut cancelling = database.pool.begin().await.unwrap();
    assert_eq!(
        OUTBOX.cancel_timer(&mut cancelling, TimerName::event("reminders", "1")).await.unwrap(),
        handstamp::JobCancellation::Cancelled
    );
    fire(&database.pool, 0).await.unwrap();
    assert_eq!(fired(&database).await, [[0], [3]]);
    cancelling.rollback().await.unwrap();
    fire(&database.pool, 0).await.unwrap();
    assert_eq!(fired(&database).await, [vec![0, 1, 2], vec![3]]);
}

#[tokio::test]
async fn a_key_that_is_held_back_does_not_fill_every_batch() {
    let database = overdue((0..=500).map(|place| if place < 500 { "a" } else { "b" }.to_owned())).await;
    let mut cancelling = database.pool.begin().await.unwrap();
    assert_eq!(
        OUTBOX.cancel_timer(&mut cancelling, TimerName::event("reminders", "0")).await.unwrap(),
        handstamp::JobCancellation::Cancelled
    );
    fire(&database.pool, 0).await.unwrap();
    assert_eq!(fired(&database).await, [[500]]);
}

/// Under a long snapshot, a search starts after a timer that committed late.
#[tokio::test]
async fn a_search_that_starts_after_a_timer_does_not_overtake_it() {
    let database = overdue(["a", "a"].map(str::to_owned)).await;
    let first = oldest_due(&database.pool, 0).await.unwrap().oldest.unwrap();
    assert!(fire(&database.pool, first + 1).await.unwrap().is_empty());
    fire(&database.pool, 0).await.unwrap();
    assert_eq!(fired(&database).await, [[0, 1]]);
}
