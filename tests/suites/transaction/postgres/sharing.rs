//! What a batch learns in its claim and its guard.

use std::future::pending;

use handstamp::{FailureKind, Inbox, idempotent};
use handstamp_inbox::apply::{Batch, BatchDone, BatchFailure, Consumer, Origin, Task};
use handstamp_inbox::transaction::Connections;
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::sync::Notify;

use super::{Store, execute, new_database};
use crate::messages::{Assigned, kind, message, run_alone};

#[idempotent(consumer = "scripted", key = header("event_id"))]
async fn scripted(message: handstamp::Message, conn: &mut PgConnection) -> sqlx::Result<()> {
    let script = String::from_utf8_lossy(message.payload().unwrap_or_default()).into_owned();
    sqlx::raw_sql(AssertSqlSafe(script)).execute(conn).await.map(drop)
}

/// Runs a batch of two messages, of which the second runs `script`.
async fn run(
    (consumer, assigned, connections): &(Consumer<Store>, Assigned<Store>, Connections<Store>),
    number: i64,
    script: &str,
) -> Result<BatchDone, BatchFailure> {
    let messages = [(2 * number, "SELECT"), (2 * number + 1, script)].map(|(offset, script)| {
        let position = handstamp::Position::new(crate::messages::TOPIC, 0, offset);
        let builder = handstamp::Message::builder().header("event_id", offset.to_string());
        builder.payload(script).position(position).build()
    });
    let origin = Origin::Log(vec![assigned.tracking(2 * number + 2)]);
    let batch = Batch { coordination: None, attempt: 1, origin, task: Task::Apply, ..Batch::direct() };
    consumer.run(connections, &messages.each_ref(), &batch, Box::pin(pending())).await
}

#[tokio::test]
async fn the_guard_finds_state_that_a_batch_leaves_after_the_checked_calls() {
    let (database, consumer) = (new_database().await, Consumer::of::<scripted>(&()));
    // With a deferrable constraint, a separate statement makes these checks.
    execute(&database, "DROP TABLE child").await;
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let worker = (consumer, assigned, Connections::keeping(&database.pool));
    for number in 0..60 {
        run(&worker, number, "SELECT").await.unwrap();
    }
    for (script, state) in [
        ("SET LOCAL TimeZone = 'Asia/Tokyo'", "TimeZone"),
        ("CREATE TEMPORARY TABLE staged () ON COMMIT DROP", "a temporary table"),
    ] {
        let cause = run(&worker, 60, script).await.unwrap_err().failure.cancel_cause();
        assert_eq!(cause, Some(handstamp_inbox::failure::CancelCause::LeftState(state)));
        assert_eq!(worker.1.progress().await.next, 120);
    }
    run(&worker, 60, "SELECT").await.unwrap();
}

#[tokio::test]
async fn a_batch_does_not_mistake_the_probes_of_others_for_a_fallback() {
    let (database, consumer) = (new_database().await, Consumer::of::<scripted>(&()));
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let worker = (consumer, assigned, Connections::keeping(&database.pool));
    let digest = "('x' || left(encode(sha256('handstamp.fallback.scripted'), 'hex'), 16))::bit(64)::int8";
    let mut peer = database.pool.begin().await.unwrap();
    let mut hold = async |locks: &str| {
        let script = format!("ROLLBACK; BEGIN; SELECT {locks} FROM (SELECT {digest}) AS t (id)");
        sqlx::raw_sql(AssertSqlSafe(script)).execute(&mut *peer).await.unwrap();
    };
    hold("pg_advisory_xact_lock_shared(id)").await;
    assert!(run(&worker, 0, "SELECT").await.unwrap().sharing.saw_fallback, "a signal");
    // A probe can release the signal's lock between two steps of another, so none may run beside it.
    hold("pg_advisory_xact_lock(~id), pg_advisory_xact_lock_shared(id)").await;
    assert!(!run(&worker, 1, "SELECT").await.unwrap().sharing.saw_fallback, "another probe");
    hold("1").await;
    assert!(!run(&worker, 2, "SELECT").await.unwrap().sharing.saw_fallback, "no lock");
    let left = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'
                AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    assert_eq!(sqlx::query_scalar::<_, i64>(left).fetch_one(&database.pool).await.unwrap(), 0);
}

#[tokio::test]
async fn a_batch_that_has_run_its_deferred_triggers_waits_for_its_progress_row() {
    let (database, consumer) = (new_database().await, Consumer::of::<scripted>(&()));
    let trigger = "
        CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
        CREATE CONSTRAINT TRIGGER nothing AFTER INSERT ON effect INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION nothing()";
    execute(&database, trigger).await;
    let assigned = Assigned::new(&database.pool, &consumer).await;
    let worker = (consumer, assigned, Connections::keeping(&database.pool));
    let mut sibling = database.pool.begin().await.unwrap();
    sqlx::raw_sql("SELECT FROM handstamp.progress FOR UPDATE").execute(&mut *sibling).await.unwrap();
    let released = sqlx::raw_sql("SELECT pg_sleep(1.5); ROLLBACK").execute(&mut *sibling);
    let (done, released) = tokio::join!(run(&worker, 0, "SELECT"), released);
    released.unwrap();
    done.unwrap();
    assert_eq!(worker.1.progress().await.next, 2);
}

static WAS_DENIED: Notify = Notify::const_new();

#[idempotent(consumer = "denied", key = header("event_id"))]
async fn ignores_a_denial(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    sqlx::raw_sql("SET LOCAL ROLE pg_read_all_settings").execute(&mut **inbox).await?;
    inbox.store_result(&1).await.expect_err("the role may not write to the inbox");
    WAS_DENIED.notify_one();
    pending().await
}

#[tokio::test]
async fn a_job_stays_cancelled_when_a_role_change_makes_it_begin_again() {
    let (database, consumer) = (new_database().await, Consumer::of::<ignores_a_denial>(&()));
    Assigned::new(&database.pool, &consumer).await;
    let (connections, cancel) = (Connections::keeping(&database.pool), async { WAS_DENIED.notified().await });
    let ended = run_alone(&consumer, &connections, &message("evt-1"), &Batch::direct(), cancel).await;
    assert_eq!(kind(ended), FailureKind::Cancelled);
}
