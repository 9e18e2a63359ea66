//! The manual's cancellation races the manual's handler.

use handstamp::testing::register;
use handstamp::{Job, JobCancellation, JobRef, JobState, Json, Outbox, Worker, idempotent};
use handstamp_tests::Running;
use sqlx::{PgConnection, PgPool};

use super::both::timers::OUTBOX;
use super::both::until_count;
use super::{execute, new_database};

/// The trigger holds each `UPDATE`, with its row locked, while `gate` has a row. It polls, because a worker may roll back a
/// handler that has waited for a lock.
const TABLES: &str = "
    CREATE TABLE payouts (id text PRIMARY KEY, state text NOT NULL);
    INSERT INTO payouts VALUES ('raced', 'pending'), ('early', 'pending');
    CREATE TABLE gate ();
    CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN WHILE EXISTS (SELECT FROM gate) LOOP PERFORM pg_sleep(0.05); END LOOP; RETURN NULL; END';
    CREATE TRIGGER pass_gate AFTER UPDATE ON payouts FOR EACH ROW EXECUTE FUNCTION pass_gate()";
/// A gate that a snapshot sees open.
const SEQUENCE_GATE: &str = "
    CREATE SEQUENCE opened;
    CREATE FUNCTION is_gate_closed() RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN NOT is_called FROM opened; END'";
const SESSIONS: &str = "pg_stat_activity WHERE datname = current_database()";

#[idempotent(consumer = "payouts", key = job_id)]
async fn pay(Json(id): Json<String>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("UPDATE payouts SET state = 'paid' WHERE id = $1").bind(id).execute(conn).await.map(drop)
}

async fn withdraw(pool: &PgPool, outbox: &Outbox, id: &str) -> sqlx::Result<bool> {
    let mut tx = pool.begin().await?;
    // Lock the payout before the job, as the handler does.
    sqlx::query("UPDATE payouts SET state = 'cancelled' WHERE id = $1").bind(id).execute(&mut *tx).await?;
    if outbox.cancel_job(&mut tx, JobRef::new::<pay>(id)).await? != JobCancellation::Cancelled {
        return tx.rollback().await.map(|()| false);
    }
    tx.commit().await.map(|()| true)
}

#[test]
fn the_manual_has_the_functions_that_are_tested_here() {
    let manual = include_str!("../../../../docs/reference/job-outcomes.md");
    for start in ["\nasync fn pay(", "\nasync fn withdraw("] {
        let body = |text: &'static str| text.split_once(start).unwrap().1.split_once("\n}\n").unwrap().0;
        assert_eq!(body(manual), body(include_str!("cancellation_race.rs")));
    }
}

/// It waits at the gate before it locks the payout.
#[idempotent(consumer = "payouts", key = job_id, isolation = repeatable_read)]
async fn pay_from_snapshot(Json(id): Json<String>, conn: &mut PgConnection) -> sqlx::Result<()> {
    sqlx::query("SELECT pg_sleep(0.05) FROM generate_series(1, 1200) WHERE is_gate_closed()")
        .execute(&mut *conn)
        .await?;
    sqlx::query("UPDATE payouts SET state = 'paid' WHERE id = $1").bind(id).execute(conn).await.map(drop)
}

#[tokio::test]
async fn a_cancellation_locks_the_job_first_if_the_handler_reads_from_a_snapshot() {
    let database = new_database().await;
    let pool = &database.pool;
    execute(&database, TABLES).await;
    execute(&database, SEQUENCE_GATE).await;
    register::<pay_from_snapshot>(pool).await.unwrap();
    let job = Job::new::<pay_from_snapshot>(&"raced".to_owned()).id("raced");
    OUTBOX.submit(&mut *pool.acquire().await.unwrap(), job).await.unwrap();
    let own_pool = PgPool::connect_lazy_with((*pool.connect_options()).clone());
    let worker = Running::start(Worker::builder(own_pool).consume_enqueued::<pay_from_snapshot>());
    until_count(&database, &format!("{SESSIONS} AND wait_event = 'PgSleep'"), 1).await;
    let release = async {
        until_count(&database, &format!("{SESSIONS} AND wait_event = 'transactionid'"), 1).await;
        execute(&database, "SELECT nextval('opened')").await;
    };
    let mut tx = pool.begin().await.unwrap();
    let (answer, ()) =
        tokio::join!(OUTBOX.cancel_job(&mut tx, JobRef::new::<pay_from_snapshot>("raced")), release);
    std::assert_matches!(answer.unwrap(), JobCancellation::TooLate(status) if status.state == JobState::Applied);
    tx.rollback().await.unwrap();
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_cancellation_waits_for_the_running_handler_without_a_deadlock() {
    let (database, outbox) = (new_database().await, &OUTBOX);
    let pool = &database.pool;
    execute(&database, TABLES).await;
    register::<pay>(pool).await.unwrap();
    let jobs = ["raced", "early"].map(|id| Job::new::<pay>(&id.to_owned()).id(id));
    outbox.submit_all(&mut *pool.acquire().await.unwrap(), jobs).await.unwrap();
    assert!(withdraw(pool, outbox, "early").await.unwrap());

    execute(&database, "INSERT INTO gate DEFAULT VALUES").await;
    let own_pool = PgPool::connect_lazy_with((*pool.connect_options()).clone());
    let worker = Running::start(Worker::builder(own_pool).consume_enqueued::<pay>());
    until_count(&database, &format!("{SESSIONS} AND wait_event = 'PgSleep'"), 1).await;
    let release = async {
        until_count(&database, &format!("{SESSIONS} AND wait_event = 'transactionid'"), 1).await;
        execute(&database, "DELETE FROM gate").await;
    };
    let (withdrawn, ()) = tokio::join!(withdraw(pool, outbox, "raced"), release);
    // If the handler were a deadlock's victim, the cancellation would come in time.
    assert!(!withdrawn.unwrap());
    worker.stop().await.unwrap();

    let mut connection = pool.acquire().await.unwrap();
    for (id, row, job) in [("raced", "paid", JobState::Applied), ("early", "cancelled", JobState::Cancelled)]
    {
        let select = sqlx::query_scalar("SELECT state FROM payouts WHERE id = $1").bind(id);
        let state: String = select.fetch_one(&mut *connection).await.unwrap();
        let status = outbox.job_status(&mut *connection, JobRef::new::<pay>(id)).await.unwrap().unwrap();
        assert_eq!((state.as_str(), status.state), (row, job), "{id}");
    }
}
