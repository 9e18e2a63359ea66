use std::sync::Arc;

use handstamp::{Disposition, FailureKind, Message, Position};
use handstamp_flow::{Crashed, NextOffset, Offset, OutOfOrderOffsets, Restarts};
use handstamp_inbox::apply::{Consumer, Task};
use handstamp_inbox::consumers::progress::{self, RestartUpdate, Save, Saved, TrackedPartition};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::{dead_letters, transaction};
use uuid::Uuid;

use super::handlers::{Credits, Fails};
use super::{effects, execute, keys, new_database};
use crate::messages::{Assigned, TOPIC, kind, message_at};

fn credits() -> Consumer<super::Store> {
    Consumer::of::<Credits>(&())
}

#[tokio::test]
async fn progress_is_committed_with_the_effect() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assert_eq!(assigned.run(&credits(), &message_at("evt-1", 6)).await.unwrap(), Disposition::Applied);
    let row = assigned.progress().await;
    assert_eq!((row.next, row.passed), (7, 7));
}

#[tokio::test]
async fn a_failure_moves_no_progress() {
    let database = new_database().await;
    let fails = Consumer::of::<Fails>(&());
    let assigned = Assigned::new(&database.pool, &fails).await;
    assert_eq!(kind(assigned.run(&fails, &message_at("evt-1", 0)).await), FailureKind::Handler);
    assert_eq!(assigned.progress().await.next, 0);
}

#[tokio::test]
async fn duplicates_move_progress_as_well() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 0)).await.unwrap();
    let duplicate = assigned.run(&credits(), &message_at("evt-1", 1)).await;
    assert_eq!(duplicate.unwrap(), Disposition::Duplicate);
    assert_eq!(assigned.progress().await.next, 2);
}

#[tokio::test]
async fn restarts_without_progress_are_counted_until_reset() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    let crashed = Some(Crashed { offset: Offset(9), times: 2 });
    let restarts = Restarts { from: Some(NextOffset(7)), count: 3, crashed, is_handled: false };
    let partition = Arc::new(assigned.progress().await.partition);
    let row = RestartUpdate { consumer: assigned.id, partition: Arc::clone(&partition), restarts };
    progress::save_restarts(&database.pool, std::slice::from_ref(&row)).await.unwrap();
    assert_eq!(assigned.progress().await.restarts, restarts);
    progress::reset(&database.pool, "Credits", &partition, 0).await.unwrap();
    assert_eq!(assigned.progress().await.restarts, Restarts::default());
    // What began before the reset says nothing about the row any more.
    progress::save_restarts(&database.pool, &[row]).await.unwrap();
    assert_eq!(assigned.progress().await.restarts, Restarts::default());
}

#[tokio::test]
async fn progress_is_never_lowered() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-9", 9)).await.unwrap();
    assigned.run(&credits(), &message_at("evt-3", 3)).await.unwrap();
    let row = assigned.progress().await;
    assert_eq!((row.next, row.passed), (10, 10));
}

/// If retained, it would count as applied once the row is reset to a recreated topic.
#[tokio::test]
async fn a_late_duplicate_is_skipped_and_not_stored() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 0)).await.unwrap();
    execute(&database, "DELETE FROM {inbox}").await;
    let late = assigned.run(&credits(), &message_at("evt-1", 0)).await;
    assert_eq!(late.unwrap(), Disposition::LateDuplicate);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (1, 0));
}

#[tokio::test]
async fn processed_offsets_survive_a_reset() {
    let database = new_database().await;
    let mut assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 0)).await.unwrap();
    execute(&database, "DELETE FROM {inbox}").await;
    progress::reset(&database.pool, "Credits", &assigned.partition, 0).await.unwrap();
    assigned.partition = Arc::new(assigned.progress().await.partition);
    let late = assigned.run(&credits(), &message_at("evt-1", 0)).await;
    assert_eq!(late.unwrap(), Disposition::LateDuplicate);
}

#[tokio::test]
async fn only_skipped_offsets_are_new_after_a_rewind() {
    let database = new_database().await;
    let mut assigned = Assigned::new(&database.pool, &credits()).await;
    let event = |offset: i64| message_at(&format!("evt-{offset}"), offset);
    for offset in [0, 1] {
        assigned.run(&credits(), &event(offset)).await.unwrap();
    }
    for (next, offset) in [(4, 4), (2, 2)] {
        progress::reset(&database.pool, "Credits", &assigned.partition, next).await.unwrap();
        assigned.partition = Arc::new(assigned.progress().await.partition);
        assert_eq!(assigned.run(&credits(), &event(offset)).await.unwrap(), Disposition::Applied);
    }
    execute(&database, "DELETE FROM {inbox}").await;
    progress::reset(&database.pool, "Credits", &assigned.partition, 0).await.unwrap();
    assigned.partition = Arc::new(assigned.progress().await.partition);
    for offset in 0..6 {
        let expected =
            if matches!(offset, 3 | 5) { Disposition::Applied } else { Disposition::LateDuplicate };
        assert_eq!(assigned.run(&credits(), &event(offset)).await.unwrap(), expected, "{offset}");
    }
}

#[tokio::test]
async fn lost_commits_are_detected_and_nothing_is_written() {
    let database = new_database().await;
    let mut assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 4)).await.unwrap();
    assigned.acknowledged = 5;
    execute(&database, "UPDATE {progress} SET next = 2").await;
    assert_eq!(kind(assigned.run(&credits(), &message_at("evt-2", 5)).await), FailureKind::WentBack);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (1, 1));
    assert_eq!(assigned.progress().await.next, 2);
}

#[tokio::test]
async fn a_job_from_before_a_reset_writes_nothing() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    progress::reset(&database.pool, "Credits", &assigned.partition, 0).await.unwrap();
    assert_eq!(kind(assigned.run(&credits(), &message_at("evt-1", 0)).await), FailureKind::Superseded);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

#[tokio::test]
async fn c15_progress_of_a_recreated_topic_is_not_written() {
    let database = new_database().await;
    let mut assigned = Assigned::new(&database.pool, &credits()).await;
    let recreated = TrackedPartition { topic_id: Uuid::from_u128(2), ..(*assigned.partition).clone() };
    assigned.partition = Arc::new(recreated);
    assert_eq!(kind(assigned.run(&credits(), &message_at("evt-1", 0)).await), FailureKind::Superseded);
    assert_eq!(keys(&database).await, 0);
}

#[tokio::test]
async fn existing_progress_is_not_recreated() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 6)).await.unwrap();
    let row = progress::create(&database.pool, assigned.id, &assigned.partition, 0).await.unwrap();
    assert_eq!(row.next, 7);
}

#[tokio::test]
async fn a_reset_raises_the_incarnation_and_keeps_processed_offsets() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 6)).await.unwrap();
    progress::reset(&database.pool, "Credits", &assigned.partition, 2).await.unwrap();
    let row = assigned.progress().await;
    assert_eq!((row.next, row.passed, row.partition.incarnation), (2, 7, 2));
}

/// A broker that lost the end of its log gives the offsets of what it lost to other records.
#[tokio::test]
async fn a_truncated_records_dead_letter_frees_its_offset() {
    let database = new_database().await;
    let credits = credits();
    let keyless = |payload: &str, offset| {
        Message::builder().payload(payload).position(Position::new(TOPIC, 0, offset)).build()
    };
    let assigned = Assigned::new(&database.pool, &credits).await;
    for offset in 0..2 {
        assert_eq!(assigned.run(&credits, &keyless("{}", offset)).await.unwrap(), Disposition::Parked);
    }
    execute(&database, "UPDATE {progress} SET log_end = 1").await;
    progress::reset(&database.pool, "Credits", &assigned.partition, 1).await.unwrap();
    let assigned = Assigned::new(&database.pool, &credits).await;
    assert_eq!(assigned.run(&credits, &keyless("[]", 1)).await.unwrap(), Disposition::Parked);
    let letters = dead_letters::list(&database.pool, None, false, 9).await.unwrap();
    let payloads: Vec<_> = letters.iter().map(|letter| letter.payload.as_deref().unwrap()).collect();
    assert_eq!(payloads, [&b"[]"[..], b"{}", b"{}"]);
}

#[tokio::test]
async fn c15_a_reset_to_another_topic_clears_processed_offsets() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 6)).await.unwrap();
    let recreated = TrackedPartition { topic_id: Uuid::from_u128(2), ..(*assigned.partition).clone() };
    progress::reset(&database.pool, "Credits", &recreated, 0).await.unwrap();
    let row = assigned.progress().await;
    assert_eq!((row.next, row.passed, row.partition.topic_id), (0, 0, Uuid::from_u128(2)));
}

#[tokio::test]
async fn watermarks_are_saved_under_the_conditions_of_the_guard() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assigned.run(&credits(), &message_at("evt-1", 6)).await.unwrap();
    let elsewhere = TrackedPartition { partition: 1, ..(*assigned.partition).clone() };
    progress::create(&database.pool, assigned.id, &elsewhere, 0).await.unwrap();
    let save = |partition: &TrackedPartition, watermark, acknowledged| Save {
        consumer: assigned.id,
        tracking: transaction::Tracking {
            partition: Arc::new(partition.clone()),
            watermark,
            acknowledged,
            anchor: None,
            ahead: OutOfOrderOffsets::default(),
        },
    };
    let reset = TrackedPartition { incarnation: 2, ..elsewhere.clone() };
    let saves = [save(&assigned.partition, 20, 7), save(&reset, 20, 0), save(&elsewhere, 20, 9)];
    let results = progress::save(&database.pool, &saves).await.unwrap();
    assert_eq!(results, [Saved::Written, Saved::Superseded, Saved::WentBack]);
    let rows = progress::read(&database.pool, assigned.id, TOPIC).await.unwrap();
    assert_eq!(rows.iter().map(|row| (row.next, row.passed)).collect::<Vec<_>>(), [(20, 20), (0, 0)]);
}

#[tokio::test]
async fn a_message_parked_by_another_member_is_not_applied() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    let message = message_at("evt-1", 0);
    let park = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    assert_eq!(assigned.run_task(&credits(), &message, park).await.unwrap(), Disposition::Parked);
    let redelivered = assigned.run(&credits(), &message).await;
    assert_eq!(redelivered.unwrap(), Disposition::AlreadyParked);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

#[tokio::test]
async fn a_message_applied_by_another_member_is_not_parked() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    let message = message_at("evt-1", 0);
    assigned.run(&credits(), &message).await.unwrap();
    let park = Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 };
    let parked = assigned.run_task(&credits(), &message, park).await;
    assert_eq!(parked.unwrap(), Disposition::Duplicate);
    assert_eq!(keys(&database).await, 1);
}

#[tokio::test]
async fn an_unregistered_consumer_is_not_run() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    execute(&database, "UPDATE {consumers} SET key_definition = 'another'").await;
    assert_eq!(kind(assigned.run(&credits(), &message_at("evt-1", 0)).await), FailureKind::Configuration);
    assert_eq!(credits().name(), "Credits");
    assert_eq!(effects(&database).await.len(), 0);
}
