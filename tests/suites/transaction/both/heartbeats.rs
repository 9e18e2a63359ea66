//! Heartbeats, message counts and halted partitions.

use handstamp_inbox::apply::Consumer;
use handstamp_inbox::status::heartbeats::{self, AssignedPartition, MessageCounts, WorkerStatus};
use uuid::Uuid;

use super::handlers::Credits;
use super::{execute, new_database};
use crate::messages::{Assigned, TOPIC};

#[tokio::test]
async fn counts_add_up_across_workers_and_repeated_writes_until_they_expire() {
    let database = new_database().await;
    let pool = &database.pool;
    let id = Assigned::new(pool, &Consumer::of::<Credits>(&())).await.id;
    for (worker, applied, duplicates) in [(1, 5, 1), (1, 5, 1), (2, 10, 0), (1, 7, 3)] {
        let totals = MessageCounts { applied, duplicates, ..MessageCounts::default() };
        heartbeats::write(pool, id, Uuid::from_u128(worker), totals, &WorkerStatus::default()).await.unwrap();
    }
    let totals = async |hours| {
        let series = heartbeats::activity(pool, 3_600, hours).await.unwrap().remove(&id).unwrap_or_default();
        series.iter().fold((0, 0), |sum, counts| (sum.0 + counts.applied, sum.1 + counts.duplicates))
    };
    heartbeats::prune(pool, id).await.unwrap();
    assert_eq!(totals(2).await, (17, 3));

    execute(&database, "UPDATE {activity} SET at = at - 100000; UPDATE {heartbeats} SET seen_at = applied")
        .await;
    assert_eq!((totals(24).await, totals(48).await), ((0, 0), (17, 3)));
    assert_eq!(heartbeats::latest(pool).await.unwrap().len(), 1);
    heartbeats::prune(pool, id).await.unwrap();
    assert_eq!(totals(48).await, (0, 0));
    assert_eq!(heartbeats::latest(pool).await.unwrap(), []);
}

#[tokio::test]
async fn filtered_messages_and_tombstones_count_without_other_activity() {
    let database = new_database().await;
    let pool = &database.pool;
    let id = Assigned::new(pool, &Consumer::of::<Credits>(&())).await.id;
    let counts = |filtered, tombstones| MessageCounts { filtered, tombstones, ..MessageCounts::default() };
    for totals in [counts(5, 0), counts(5, 0), counts(5, 2), counts(7, 2)] {
        heartbeats::write(pool, id, Uuid::nil(), totals, &WorkerStatus::default()).await.unwrap();
    }
    heartbeats::add_activity(pool, id, counts(10, 1)).await.unwrap();
    let series = heartbeats::activity(pool, 3_600, 2).await.unwrap().remove(&id).unwrap();
    assert_eq!(series[0] + series[1], counts(17, 3));
}

#[tokio::test]
async fn a_halt_comes_from_the_newest_live_report_or_a_recorded_truncation() {
    let database = new_database().await;
    let pool = &database.pool;
    let id = Assigned::new(pool, &Consumer::of::<Credits>(&())).await.id;
    let report = async |worker, reason: Option<&str>| {
        let partition =
            AssignedPartition { topic: TOPIC.into(), partition: 0, halted: reason.map(Into::into) };
        let status = WorkerStatus { partitions: vec![partition], ..WorkerStatus::default() };
        heartbeats::write(pool, id, Uuid::from_u128(worker), MessageCounts::default(), &status)
            .await
            .unwrap();
    };
    let reason = async || heartbeats::halted_partitions(pool).await.unwrap().pop().map(|halt| halt.reason);

    report(1, Some("it's\0gone")).await;
    assert_eq!(reason().await.unwrap(), "it's\0gone");
    report(2, None).await;
    assert_eq!(reason().await, None);
    report(2, Some("gone")).await;
    execute(&database, "UPDATE {heartbeats} SET seen_at = seen_at - 60").await;
    assert_eq!(reason().await, None);
    execute(&database, "UPDATE {progress} SET log_end = 0").await;
    assert!(reason().await.unwrap().contains("truncated"));
}
