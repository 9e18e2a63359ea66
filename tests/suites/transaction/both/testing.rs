//! The faults that the test kit must detect, and the handlers that it must pass.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use handstamp::testing::{Trial, advance, torture, torture_with_state};
use handstamp::{Disposition, EventId, Message, State, apply, idempotent};
use handstamp_inbox::apply::Consumer;

use super::handlers::record;
use super::{Connection, effects, new_database};
use crate::messages::{Assigned, message, message_at};

#[idempotent(consumer = "sound", key = header("event_id"))]
async fn sound(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&event, conn).await?;
    record(&event, conn).await
}

#[idempotent(consumer = "nested", key = header("event_id"))]
async fn nested(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    let mut savepoint = sqlx::Connection::begin(conn).await?;
    record(&event, &mut savepoint).await?;
    savepoint.commit().await
}

#[idempotent(consumer = "calls-out", key = header("event_id"))]
async fn calls_out(
    EventId(event): EventId,
    State(calls): State<std::sync::Arc<AtomicUsize>>,
    conn: &mut Connection,
) -> sqlx::Result<()> {
    record(&event, conn).await?;
    calls.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

#[idempotent(consumer = "once-a-process", key = header("event_id"))]
async fn once_a_process(
    EventId(event): EventId,
    State(calls): State<std::sync::Arc<AtomicUsize>>,
    conn: &mut Connection,
) -> sqlx::Result<()> {
    if calls.fetch_add(1, Ordering::Relaxed) == 0 { record(&event, conn).await } else { Ok(()) }
}

#[idempotent(consumer = "ends-it", key = header("event_id"))]
async fn ends_it(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&event, conn).await?;
    sqlx::raw_sql("COMMIT").execute(conn).await.map(drop)
}

#[idempotent(consumer = "adds", key = header("event_id"), mode = upsert("it does not, really"))]
async fn adds(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&event, conn).await
}

fn events() -> [Message; 2] {
    ["evt-1", "evt-2"].map(|id| Message::builder().header("event_id", id).build())
}

#[tokio::test]
async fn a_transactional_handler_passes() {
    let database = new_database().await;
    let trials = torture::<sound>(&database.pool, &events(), async || effects(&database).await).await;
    assert!(trials.unwrap() > 10, "it is called off at its awaits");
    assert_eq!(effects(&database).await, ["evt-1", "evt-1", "evt-2", "evt-2"]);
}

#[tokio::test]
async fn an_external_call_is_detected() {
    let (database, calls) = (new_database().await, std::sync::Arc::new(AtomicUsize::new(0)));
    let look = async || calls.load(Ordering::Relaxed);
    let error = torture_with_state::<calls_out>(&database.pool, &calls, &events(), look).await.unwrap_err();
    assert_eq!(error.faults()[0].trial, Trial::RolledBack);
    for fact in ["calls_out", "before 0, after 1", "calling another service"] {
        assert!(error.to_string().contains(fact), "{error}");
    }
}

#[tokio::test]
async fn state_outside_the_database_is_detected() {
    let (database, calls) = (new_database().await, std::sync::Arc::new(AtomicUsize::new(0)));
    let look = async || effects(&database).await;
    let error =
        torture_with_state::<once_a_process>(&database.pool, &calls, &events(), look).await.unwrap_err();
    assert_eq!(error.faults()[0].trial, Trial::Applied);
    assert!(error.to_string().contains("keeps state outside the database"), "{error}");
}

/// Ignores `late`. It also forgets to write `cached` after its first call, which is rolled back.
#[idempotent(consumer = "states", key = header("event_id"))]
async fn state_machine(
    EventId(event): EventId,
    State(calls): State<std::sync::Arc<AtomicUsize>>,
    conn: &mut Connection,
) -> sqlx::Result<()> {
    if event == "late" || (event == "cached" && calls.fetch_add(1, Ordering::Relaxed) > 0) {
        return Ok(());
    }
    record(&event, conn).await
}

/// A batch is the first run of `cached`, whose only write is an event.
#[idempotent(consumer = "batched-states", key = header("event_id"), batch = 10)]
async fn batched_state_machine(
    EventId(event): EventId,
    State(calls): State<std::sync::Arc<AtomicUsize>>,
    inbox: &mut handstamp::Inbox<super::Store>,
) -> sqlx::Result<()> {
    if event == "cached" && calls.fetch_add(1, Ordering::Relaxed) == 0 {
        inbox.publish(handstamp::Record::to("refunds")).await?;
    }
    if event == "paid" { record(&event, inbox).await } else { Ok(()) }
}

#[tokio::test]
async fn an_event_that_only_a_rolled_back_batch_publishes_is_detected() {
    for (second, is_safe) in [("late", true), ("cached", false)] {
        let (database, calls) = (new_database().await, std::sync::Arc::<AtomicUsize>::default());
        let (events, look) = (["paid", second].map(message), async || effects(&database).await);
        let result = torture_with_state::<batched_state_machine>(&database.pool, &calls, &events, look).await;
        assert_eq!(result.is_ok(), is_safe, "{result:?}");
    }
}

#[tokio::test]
async fn a_message_may_change_nothing_unless_its_first_run_wrote() {
    let run = async |ids: &[&str]| {
        let (database, calls) = (new_database().await, std::sync::Arc::<AtomicUsize>::default());
        let events: Vec<_> = ids.iter().map(|id| message(id)).collect();
        let look = async || effects(&database).await;
        torture_with_state::<state_machine>(&database.pool, &calls, &events, look)
            .await
            .map_err(|error| error.to_string())
    };
    run(&["paid", "late"]).await.unwrap();
    let error = run(&["late"]).await.unwrap_err();
    assert!(error.contains("could not be tested") && error.contains("add a message that changes"), "{error}");
    let error = run(&["paid", "cached"]).await.unwrap_err();
    assert!(error.contains("is not safe") && error.contains("keeps state outside the database"), "{error}");
}

#[tokio::test]
async fn a_commit_in_the_handler_ends_the_trials() {
    let database = new_database().await;
    let look = async || effects(&database).await;
    let error = torture::<ends_it>(&database.pool, &events(), look).await.unwrap_err();
    assert_eq!(error.faults().len(), 1, "{error}");
    assert!(error.to_string().contains("Remove COMMIT"), "{error}");
}

#[tokio::test]
async fn a_non_idempotent_upsert_is_detected() {
    let database = new_database().await;
    let look = async || effects(&database).await;
    let error = torture::<adds>(&database.pool, &events()[..1], look).await.unwrap_err();
    assert_eq!(error.faults()[0].trial, Trial::Again, "{error}");
    assert!(error.to_string().contains("safe to repeat"), "{error}");
}

#[idempotent(consumer = "expires", key = header("event_id"), retention = "14 days", on_late = apply)]
async fn expires(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&event, conn).await
}

#[tokio::test]
async fn advancing_time_expires_keys() {
    const WEEK: Duration = Duration::from_hours(7 * 24);
    let database = new_database().await;
    let handler = Consumer::of::<expires>(&());
    let assigned = Assigned::new(&database.pool, &handler).await;
    assigned.run(&handler, &message_at("old", 0)).await.unwrap();
    assert_eq!(advance::<expires>(&database.pool, WEEK).await.unwrap(), 0);
    assigned.run(&handler, &message_at("young", 1)).await.unwrap();
    assert_eq!(advance::<expires>(&database.pool, WEEK + WEEK / 7).await.unwrap(), 1);
    for (event, expected) in [("young", Disposition::Duplicate), ("old", Disposition::Applied)] {
        assert_eq!(apply::<expires>(&database.pool, &message(event)).await.unwrap(), expected);
    }
}

#[idempotent(consumer = "only-the-first", key = header("event_id"))]
async fn only_the_first(events: Vec<EventId>, conn: &mut Connection) -> sqlx::Result<()> {
    record(&events[0].0, conn).await
}

#[tokio::test]
async fn a_handler_that_drops_messages_of_a_batch_is_found() {
    let database = new_database().await;
    let error = torture::<only_the_first>(&database.pool, &events(), async || effects(&database).await)
        .await
        .unwrap_err();
    assert!(
        matches!(error.faults(), [fault] if fault.trial == Trial::Batched && fault.why.contains("evt-2")),
        "{error}"
    );
}

#[tokio::test]
async fn a_handler_with_a_savepoint_survives_cancellation_at_every_point() {
    let database = new_database().await;
    let messages: Vec<_> = (0..10).map(|number| message(&format!("evt-{number}"))).collect();
    torture::<nested>(&database.pool, &messages, async || effects(&database).await).await.unwrap();
    assert_eq!(effects(&database).await.len(), 10);
}

#[idempotent(consumer = "follows-up", key = header("event_id"))]
async fn follows_up(
    EventId(event): EventId,
    inbox: &mut handstamp::Inbox<super::Store>,
) -> Result<(), handstamp::BoxError> {
    record(&event, inbox).await?;
    inbox.submit(handstamp::Job::new::<sound>(&())).await?;
    Ok(())
}

#[tokio::test]
async fn a_job_for_an_unregistered_consumer_is_a_fault_of_the_test() {
    let database = new_database().await;
    let run = async || {
        torture::<follows_up>(&database.pool, &[message("evt-1")], async || effects(&database).await).await
    };
    let error = run().await.unwrap_err().to_string();
    assert!(error.contains("could not be tested") && error.contains("no consumer `sound`"), "{error}");
    handstamp::testing::register::<sound>(&database.pool).await.unwrap();
    run().await.unwrap();
}
