//! Messages processed out of order: the row records them above `next`, which does not advance.

use std::future::pending;

use handstamp::{Disposition, Failure, FailureKind};
use handstamp_flow::{NextOffset, Offset, Offsets, OutOfOrderOffsets};
use handstamp_inbox::apply::{Batch, Consumer, Origin, Task};
use handstamp_inbox::consumers::progress::{self, Save, Saved};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::transaction::{Connections, Tracking};

use super::both::handlers::{Commits, Credits};
use super::faults::{RACES, blocked, blocked_except, holding};
use super::{Store, effects, execute, keys, new_database};
use crate::messages::{Assigned, kind, message_at, run_alone};

fn credits() -> Consumer<Store> {
    Consumer::of::<Credits>(&())
}

pub fn offsets(first: i64, end: i64) -> Offsets {
    let mut offsets = Offsets::default();
    offsets.insert(Offset(first), NextOffset(end));
    offsets
}

fn park() -> Task {
    Task::Park { reason: Reason::Failed, error: "no".into(), attempts: 5 }
}

/// Deals with the message at offset 5 while those below are still under way.
async fn run_ahead(assigned: &Assigned<Store>, task: Task) -> Result<Disposition, Failure> {
    run_ahead_as("evt", assigned, task).await
}

async fn run_ahead_as(event: &str, assigned: &Assigned<Store>, task: Task) -> Result<Disposition, Failure> {
    let ahead = OutOfOrderOffsets { relied: Offsets::default(), added: offsets(5, 6) };
    let batch = Batch {
        coordination: None,
        attempt: 1,
        origin: Origin::Log(vec![Tracking { ahead, ..assigned.tracking(0) }]),
        task,
        ..Batch::direct()
    };
    run_alone(&credits(), &Connections::of(&assigned.pool), &message_at(event, 5), &batch, pending()).await
}

/// What has become of the progress that relies on what was done at offset 5.
async fn save(assigned: &Assigned<Store>) -> Saved {
    let ahead = OutOfOrderOffsets { relied: offsets(5, 6), added: Offsets::default() };
    let tracking = Tracking { ahead, ..assigned.tracking(8) };
    let saved = progress::save(&assigned.pool, &[Save { consumer: assigned.id, tracking }]).await;
    saved.expect("the database answers")[0]
}

#[tokio::test]
async fn an_out_of_order_commit_does_not_advance_the_watermark() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    assert_eq!(run_ahead(&assigned, Task::Apply).await.unwrap(), Disposition::Applied);
    assert_eq!(run_ahead(&assigned, Task::Apply).await.unwrap(), Disposition::Duplicate);
    assert_eq!((assigned.progress().await.next, effects(&database).await.len()), (0, 1));
    assert_eq!(save(&assigned).await, Saved::Written);
    assert_eq!(assigned.progress().await.next, 8);
}

#[tokio::test]
async fn an_out_of_order_dead_letter_is_not_rerun_after_a_reset() {
    let database = new_database().await;
    let mut assigned = Assigned::new(&database.pool, &credits()).await;
    assert_eq!(run_ahead(&assigned, park()).await.unwrap(), Disposition::Parked);
    assert_eq!(run_ahead(&assigned, Task::Apply).await.unwrap(), Disposition::AlreadyParked);
    progress::reset(&database.pool, "Credits", &assigned.partition, 0).await.unwrap();
    assigned.partition = assigned.progress().await.partition.into();
    assert_eq!(run_ahead(&assigned, Task::Apply).await.unwrap(), Disposition::AlreadyParked);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

#[tokio::test]
async fn a_pruned_out_of_order_message_is_a_late_duplicate() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    run_ahead(&assigned, Task::Apply).await.unwrap();
    execute(&database, "DELETE FROM {inbox}").await;
    assert_eq!(run_ahead(&assigned, Task::Apply).await.unwrap(), Disposition::LateDuplicate);
    assert_eq!(effects(&database).await.len(), 1);
}

#[tokio::test]
async fn a_lost_out_of_order_commit_is_detected() {
    let database = new_database().await;
    let assigned = Assigned::new(&database.pool, &credits()).await;
    let ahead = OutOfOrderOffsets { relied: offsets(5, 6), added: Offsets::default() };
    let tracking = Tracking { ahead, ..assigned.tracking(7) };
    let batch = Batch {
        coordination: None,
        attempt: 1,
        origin: Origin::Log(vec![tracking]),
        task: Task::Apply,
        ..Batch::direct()
    };
    let connections = Connections::of(&assigned.pool);
    let run = run_alone(&credits(), &connections, &message_at("evt-6", 6), &batch, pending()).await;
    assert_eq!(kind(run), FailureKind::WentBack);
    assert_eq!(save(&assigned).await, Saved::WentBack);
    assert_eq!((assigned.progress().await.next, effects(&database).await.len()), (0, 0));
}

#[tokio::test]
async fn no_handler_runs_after_a_lost_out_of_order_commit() {
    let database = new_database().await;
    let commits = Consumer::of::<Commits>(&());
    let assigned = Assigned::new(&database.pool, &commits).await;
    let ahead = OutOfOrderOffsets { relied: offsets(5, 6), added: Offsets::default() };
    let tracking = Tracking { ahead, ..assigned.tracking(7) };
    let batch = Batch {
        coordination: None,
        attempt: 1,
        origin: Origin::Log(vec![tracking]),
        task: Task::Apply,
        ..Batch::direct()
    };
    let connections = Connections::of(&assigned.pool);
    let run = run_alone(&commits, &connections, &message_at("evt-6", 6), &batch, pending()).await;
    // It would commit by itself, and never come to the guard.
    assert_eq!(kind(run), FailureKind::WentBack);
    assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
}

/// As `a_message_is_not_applied_while_it_is_parked`, where the row is not raised by parking.
#[tokio::test]
async fn a_message_being_parked_out_of_order_is_not_applied() {
    for (parked_as, expected) in RACES {
        let database = new_database().await;
        let assigned = Assigned::new(&database.pool, &credits()).await;
        let holder = holding(&database, "SELECT FROM handstamp.progress FOR UPDATE").await;
        let owner = async {
            let zombie = blocked(&database).await;
            let run = run_ahead(&assigned, Task::Apply);
            let release = async {
                blocked_except(&database, zombie).await;
                sqlx::Connection::close(holder).await.unwrap();
            };
            tokio::join!(run, release).0
        };
        let (parked, applied) = tokio::join!(run_ahead_as(parked_as, &assigned, park()), owner);
        assert_eq!(parked.unwrap(), Disposition::Parked);
        assert_eq!(applied.map_err(|failure| failure.kind()), expected);
        assert_eq!(run_ahead(&assigned, Task::Apply).await.unwrap(), Disposition::AlreadyParked);
        assert_eq!((effects(&database).await.len(), keys(&database).await), (0, 0));
    }
}
