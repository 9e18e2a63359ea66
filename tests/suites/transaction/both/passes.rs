//! Sweep passes: their lease, their limits and what they record.

use std::sync::Arc;
use std::time::Duration;

use handstamp_inbox::apply::Consumer;
use handstamp_inbox::consumers::progress;
use handstamp_inbox::consumers::pruning::LogEnd;
use handstamp_inbox::db::ConsumerId;
use handstamp_inbox::keys::ProcessedAt;
use handstamp_inbox::retention::{
    LeaseRefusal, Pass, Step, SweepLease, SweepReport, SweepThrottle, Window, count, declare, now, record,
};

use super::handlers::Credits;
use super::{Store, execute, insert_keys, keys, new_database, processed_times};
use crate::database::Database;
use crate::messages::Assigned;
use handstamp_inbox::retention::horizon;

const DAY: i32 = 86_400;
const WEEK: Duration = Duration::from_hours(7 * 24);

pub(super) fn week() -> Window {
    Window::new(WEEK).unwrap()
}

/// A registered consumer with a window of a week, whose one partition has never been read to its end.
async fn swept_weekly(database: &Database<Store>) -> Assigned<Store> {
    let assigned = Assigned::new(&database.pool, &Consumer::of::<Credits>(&())).await;
    declare(&database.pool, assigned.id, Some(week())).await.unwrap();
    assigned
}

/// The same, called by `apply` alone.
async fn without_partitions(database: &Database<Store>) -> ConsumerId {
    let assigned = swept_weekly(database).await;
    execute(database, "DELETE FROM {progress}").await;
    assigned.id
}

async fn take(
    database: &Database<Store>,
    id: ConsumerId,
    who: &str,
) -> Result<SweepLease<Store>, LeaseRefusal> {
    SweepLease::take(&database.pool, id, &Arc::from(who), false).await.unwrap()
}

async fn begin(database: &Database<Store>, id: ConsumerId, who: &str) -> Pass<Store> {
    let sweep_lease = take(database, id, who).await.expect("the lease is free");
    sweep_lease.begin(None, None).await.unwrap().expect("there is a window")
}

async fn finish(mut pass: Pass<Store>) -> SweepReport {
    loop {
        match pass.next_batch(SweepThrottle::default()).await.unwrap() {
            Step::Committed => {}
            Step::Finished(numbers) => return numbers,
            other => panic!("{other:?}"),
        }
    }
}

/// A whole pass, whether it is due or not.
pub(super) async fn pass(database: &Database<Store>, id: ConsumerId) -> SweepReport {
    execute(database, "UPDATE {sweeps} SET due = 0").await;
    finish(begin(database, id, "pass").await).await
}

async fn days_ago(database: &Database<Store>, days: i32) -> ProcessedAt {
    now(&database.pool).await.unwrap().before(i64::from(days * DAY))
}

/// Says where the partition's log ended when the lease was taken.
pub(super) async fn mark(database: &Database<Store>, assigned: &Assigned<Store>, end: i64) {
    execute(database, "UPDATE {sweeps} SET due = 0").await;
    let sweep_lease = take(database, assigned.id, "pass").await.expect("the lease is free");
    sweep_lease.mark(&[LogEnd { partition: (*assigned.partition).clone(), end }]).await.unwrap();
}

async fn advance(assigned: &Assigned<Store>, next: i64) {
    let save = progress::Save { consumer: assigned.id, tracking: assigned.tracking(next) };
    assert_eq!(progress::save(&assigned.pool, &[save]).await.unwrap(), [progress::Saved::Written]);
}

#[tokio::test]
async fn a_pass_prunes_expired_keys_and_is_due_in_an_hour() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    let (old, young) = (days_ago(&database, 8).await, days_ago(&database, 6).await);
    insert_keys(&database, id, 25, old).await;
    insert_keys(&database, id, 5, young).await;
    let numbers = finish(begin(&database, id, "a").await).await;
    assert_eq!((numbers.deleted, numbers.oldest, numbers.window), (25, Some(young), week()));
    assert_eq!(processed_times(&database).await, [young; 5]);
    let record = record(&database.pool, id).await.unwrap().unwrap();
    assert_eq!((record.oldest, record.swept_at), (Some(young), Some(numbers.at)));
    assert_eq!((record.sweeper, record.due), (None, numbers.at.0 + 3600));
    assert_eq!(take(&database, id, "b").await.unwrap_err(), LeaseRefusal::NotDue);
}

#[tokio::test]
async fn each_batch_records_a_monotonic_cutoff() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    assert_eq!(pass(&database, id).await.forgotten_before, None, "there was nothing to forget");
    let old = days_ago(&database, 20).await;
    insert_keys(&database, id, 3, old).await;
    let mut begun = {
        execute(&database, "UPDATE {sweeps} SET due = 0").await;
        begin(&database, id, "a").await
    };
    assert_eq!(begun.next_batch(SweepThrottle::default()).await.unwrap(), Step::Committed);
    let recorded = record(&database.pool, id).await.unwrap().unwrap();
    assert_eq!(recorded.forgotten_before, Some(old.before(-1)), "the pass is not over, its batch is");
    finish(begun).await;
    insert_keys(&database, id, 3, days_ago(&database, 30).await).await;
    assert_eq!(pass(&database, id).await.forgotten_before, Some(old.before(-1)));
}

#[tokio::test]
async fn the_sweep_lease_is_exclusive_and_expires() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    insert_keys(&database, id, 10, days_ago(&database, 8).await).await;
    let mut first = begin(&database, id, "first").await;
    assert_eq!(take(&database, id, "second").await.unwrap_err(), LeaseRefusal::HeldElsewhere);
    // As if two minutes had passed.
    execute(&database, "UPDATE {sweeps} SET held_until = held_until - 120").await;
    let second = begin(&database, id, "second").await;
    assert_eq!(first.next_batch(SweepThrottle::default()).await.unwrap(), Step::Lost);
    assert_eq!(keys(&database).await, 10, "who has lost its lease deletes nothing");
    assert_eq!(finish(second).await.deleted, 10);
}

#[tokio::test]
async fn each_batch_renews_the_lease() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    insert_keys(&database, id, 10, days_ago(&database, 8).await).await;
    let mut first = begin(&database, id, "first").await;
    execute(&database, "UPDATE {sweeps} SET held_until = held_until - 120").await;
    assert_eq!(first.next_batch(SweepThrottle::default()).await.unwrap(), Step::Committed);
    assert_eq!(take(&database, id, "second").await.unwrap_err(), LeaseRefusal::HeldElsewhere);
}

#[tokio::test]
async fn a_released_lease_is_free_at_once() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    begin(&database, id, "first").await;
    Pass::release_lease(&database.pool, id, "second").await.unwrap();
    assert_eq!(
        take(&database, id, "second").await.unwrap_err(),
        LeaseRefusal::HeldElsewhere,
        "it was not its own"
    );
    Pass::release_lease(&database.pool, id, "first").await.unwrap();
    take(&database, id, "second").await.expect("nobody has it");
}

#[tokio::test]
async fn nothing_is_pruned_until_every_partition_catches_up() {
    let database = new_database().await;
    let assigned = swept_weekly(&database).await;
    insert_keys(&database, assigned.id, 10, days_ago(&database, 100).await).await;
    mark(&database, &assigned, 5).await;
    let numbers = pass(&database, assigned.id).await;
    assert_eq!((numbers.deleted, numbers.horizon.is_open()), (0, false));
    assert_eq!(numbers.horizon.slowest().map(|slowest| slowest.partition), Some(0));

    advance(&assigned, 5).await;
    mark(&database, &assigned, 9).await;
    assert_eq!(pass(&database, assigned.id).await.deleted, 10);
}

/// The partition falls behind: whatever the clock says, keys of the window before that stay.
#[tokio::test]
async fn a_lagging_partition_delays_the_cutoff() {
    let database = new_database().await;
    let assigned = swept_weekly(&database).await;
    mark(&database, &assigned, 0).await;
    execute(&database, &format!("UPDATE {{caught_up}} SET caught_up_at = caught_up_at - {}", 5 * DAY)).await;
    mark(&database, &assigned, 1).await;
    let (kept, gone) = (days_ago(&database, 11).await, days_ago(&database, 13).await);
    insert_keys(&database, assigned.id, 1, kept).await;
    insert_keys(&database, assigned.id, 1, gone).await;
    pass(&database, assigned.id).await;
    assert_eq!(processed_times(&database).await, [kept]);
}

#[tokio::test]
async fn an_unreached_mark_is_not_replaced() {
    let database = new_database().await;
    let assigned = swept_weekly(&database).await;
    mark(&database, &assigned, 5).await;
    execute(&database, &format!("UPDATE {{caught_up}} SET mark_at = mark_at - {DAY}")).await;
    mark(&database, &assigned, 50).await;
    advance(&assigned, 5).await;
    mark(&database, &assigned, 50).await;
    let caught_up = horizon(&database.pool, assigned.id, week(), Vec::new())
        .await
        .unwrap()
        .slowest()
        .unwrap()
        .caught_up_at;
    let caught_up = caught_up.expect("it has reached the first mark");
    let yesterday = days_ago(&database, 1).await;
    assert!((caught_up.0 - yesterday.0).abs() < 600, "{caught_up:?} is not {yesterday:?}");
}

#[tokio::test]
async fn a_recreated_topic_must_catch_up_again() {
    let database = new_database().await;
    let assigned = swept_weekly(&database).await;
    mark(&database, &assigned, 0).await;
    assert!(horizon(&database.pool, assigned.id, week(), Vec::new()).await.unwrap().is_open());
    let mut anew = (*assigned.partition).clone();
    anew.topic_id = uuid::Uuid::from_u128(2);
    progress::reset(&database.pool, "Credits", &anew, 0).await.unwrap();
    assert!(!horizon(&database.pool, assigned.id, week(), Vec::new()).await.unwrap().is_open());
    // A mark of the topic before says nothing, either.
    mark(&database, &assigned, 0).await;
    assert!(!horizon(&database.pool, assigned.id, week(), Vec::new()).await.unwrap().is_open());
}

#[tokio::test]
async fn a_partition_lagging_beyond_the_window_is_named() {
    let database = new_database().await;
    let assigned = swept_weekly(&database).await;
    mark(&database, &assigned, 5).await;
    assert_eq!(pass(&database, assigned.id).await.horizon.stuck(), []);
    execute(&database, &format!("UPDATE {{caught_up}} SET mark_at = mark_at - {}", 8 * DAY)).await;
    let numbers = pass(&database, assigned.id).await;
    let stuck: Vec<_> = numbers.horizon.stuck().iter().map(|stuck| stuck.partition).collect();
    assert_eq!(stuck, [0]);
}

#[tokio::test]
async fn external_deletion_of_unexpired_keys_is_detected() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    let (old, young) = (days_ago(&database, 8).await, days_ago(&database, 6).await);
    insert_keys(&database, id, 2, old).await;
    insert_keys(&database, id, 2, young).await;
    insert_keys(&database, id, 2, days_ago(&database, 1).await).await;
    assert_eq!(pass(&database, id).await.vanished, None);
    execute(&database, &format!("DELETE FROM {{inbox}} WHERE at = {}", young.0)).await;
    assert_eq!(pass(&database, id).await.vanished, Some(young));
    assert_eq!(pass(&database, id).await.vanished, None, "it is told once");
}

#[tokio::test]
async fn removing_the_window_stops_sweeps_and_keeps_the_cutoff() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    insert_keys(&database, id, 2, days_ago(&database, 8).await).await;
    let pruned_keys = pass(&database, id).await.forgotten_before;
    declare(&database.pool, id, None).await.unwrap();
    execute(&database, "UPDATE {sweeps} SET due = 0").await;
    assert_eq!(take(&database, id, "a").await.unwrap_err(), LeaseRefusal::Disabled);
    let record = record(&database.pool, id).await.unwrap().unwrap();
    assert_eq!((record.window, record.forgotten_before), (None, pruned_keys));
    assert!(pruned_keys.is_some());
}

#[tokio::test]
async fn expired_keys_are_counted_without_deleting_any() {
    let database = new_database().await;
    let id = without_partitions(&database).await;
    insert_keys(&database, ConsumerId(99), 70_000, days_ago(&database, 8).await).await;
    insert_keys(&database, id, 12_000, days_ago(&database, 8).await).await;
    insert_keys(&database, id, 5, days_ago(&database, 6).await).await;
    assert_eq!(count(&database.pool, id, days_ago(&database, 7).await).await.unwrap(), 12_000);
    assert_eq!(keys(&database).await, 82_005);
}

#[tokio::test]
async fn a_partition_without_progress_prevents_pruning() {
    let database = new_database().await;
    let assigned = swept_weekly(&database).await;
    mark(&database, &assigned, 0).await;
    insert_keys(&database, assigned.id, 10, days_ago(&database, 8).await).await;
    let mut sweep_lease = take(&database, assigned.id, "pass").await.expect("the lease is free");
    let mut new = (*assigned.partition).clone();
    new.partition = 1;
    sweep_lease.add_unread([new]);
    let numbers = finish(sweep_lease.begin(None, None).await.unwrap().expect("there is a window")).await;
    assert_eq!(numbers.deleted, 0);
    assert_eq!(numbers.horizon.slowest().map(|slowest| slowest.partition), Some(1));
}
