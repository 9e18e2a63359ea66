//! A lock wait neither costs an attempt nor loses a write, whatever catches its timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use handstamp::{Disposition, EventId, FailureKind, State, apply, apply_with_state, idempotent};
use sqlx::Connection as _;

use super::both::handlers::record;
use super::faults::{blocked, holding};
use super::{Connection, Store, effects, execute, new_database};
use crate::database::Database;
use crate::messages::{kind, message};

const LOCK: &str = "SELECT FROM total FOR UPDATE";
const ADD: &str = "UPDATE total SET events = events + 1";

#[idempotent(consumer = "plain", key = header("event_id"))]
async fn plain(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    record(&event, conn).await
}

#[idempotent(consumer = "adds", key = header("event_id"))]
async fn adds(conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query(ADD).execute(conn).await.map(drop)
}

#[idempotent(consumer = "hurried", key = header("event_id"), timeout = "1 second")]
async fn hurried(conn: &mut Connection) -> sqlx::Result<()> {
    adds(conn).await
}

#[idempotent(consumer = "ignores", key = header("event_id"))]
async fn ignores_errors(conn: &mut Connection) -> sqlx::Result<()> {
    let mut savepoint = conn.begin().await?;
    if adds(&mut savepoint).await.is_ok() { savepoint.commit().await } else { savepoint.rollback().await }
}

#[idempotent(consumer = "deadlocks", key = header("event_id"))]
async fn locks_first(EventId(event): EventId, conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SELECT pg_advisory_xact_lock(1), pg_sleep(1.5)").execute(&mut *conn).await?;
    record(&event, conn).await
}

#[idempotent(consumer = "patient", key = header("event_id"))]
async fn patient(conn: &mut Connection) -> sqlx::Result<()> {
    sqlx::query("SET LOCAL lock_timeout = 0").execute(&mut *conn).await?;
    adds(conn).await
}

#[idempotent(consumer = "slow", key = header("event_id"))]
async fn slow(State(calls): State<Arc<AtomicUsize>>, conn: &mut Connection) -> sqlx::Result<()> {
    calls.fetch_add(1, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    adds(conn).await
}

async fn with_total() -> Database<Store> {
    let database = new_database().await;
    execute(&database, "CREATE TABLE total AS SELECT 0 AS events; GRANT ALL ON total TO PUBLIC").await;
    database
}

async fn total(database: &Database<Store>) -> i32 {
    sqlx::query_scalar("TABLE total").fetch_one(&database.pool).await.unwrap()
}

async fn with_trigger(trigger: &str) -> Database<Store> {
    let database = with_total().await;
    let function = format!(
        "CREATE FUNCTION add() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN {ADD}; RETURN NULL; EXCEPTION WHEN OTHERS THEN RETURN NULL; END $$"
    );
    execute(&database, &format!("{function}; CREATE {trigger} FOR EACH ROW EXECUTE FUNCTION add()")).await;
    database
}

async fn a_trigger_loses_no_write(trigger: &str) {
    let mut database = with_trigger(trigger).await;
    let pool = database.pool_of_role(&[("lock_timeout", "1s")]).await;
    let holder = holding(&database, LOCK).await;
    assert_eq!(kind(apply::<plain>(&pool, &message("evt-1")).await), FailureKind::Environment);
    holder.close().await.unwrap();
    assert_eq!(apply::<plain>(&pool, &message("evt-1")).await.unwrap(), Disposition::Applied);
    assert_eq!((effects(&database).await.len(), total(&database).await), (1, 1));
}

#[tokio::test]
async fn a_trigger_cannot_swallow_the_lock_timeout() {
    a_trigger_loses_no_write("TRIGGER add AFTER INSERT ON effect").await;
}

#[tokio::test]
async fn a_deferred_trigger_cannot_swallow_the_lock_timeout() {
    a_trigger_loses_no_write("CONSTRAINT TRIGGER add AFTER INSERT ON effect INITIALLY DEFERRED").await;
}

#[tokio::test]
async fn a_savepoint_cannot_swallow_the_lock_timeout() {
    let database = with_total().await;
    let _holder = holding(&database, LOCK).await;
    assert_eq!(
        kind(apply::<ignores_errors>(&database.pool, &message("evt-1")).await),
        FailureKind::Environment
    );
}

#[tokio::test]
async fn a_short_statement_timeout_does_not_blame_the_handler() {
    let mut database = with_total().await;
    let pool = database.pool_of_role(&[("statement_timeout", "2s")]).await;
    let _holder = holding(&database, LOCK).await;
    assert_eq!(kind(apply::<adds>(&pool, &message("evt-1")).await), FailureKind::Environment);
}

#[tokio::test]
async fn a_short_handler_timeout_does_not_blame_the_handler() {
    let database = with_total().await;
    let _holder = holding(&database, LOCK).await;
    assert_eq!(kind(apply::<hurried>(&database.pool, &message("evt-1")).await), FailureKind::Environment);
}

#[tokio::test]
async fn a_handler_with_its_own_lock_timeout_waits_that_long() {
    let mut database = with_total().await;
    let pool = database.pool_of_role(&[("lock_timeout", "2s")]).await;
    let holder = holding(&database, LOCK).await;
    let event = message("evt-1");
    let (applied, ()) = tokio::join!(apply::<patient>(&pool, &event), async {
        blocked(&database).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        holder.close().await.unwrap();
    });
    assert_eq!(applied.unwrap(), Disposition::Applied);
}

#[tokio::test]
async fn a_handler_that_cannot_be_watched_is_rerun_once_per_process() {
    let (mut database, calls) = (with_total().await, Arc::<AtomicUsize>::default());
    let pool = rotated_pool(&mut database).await;
    for event in ["evt-1", "evt-2"] {
        apply_with_state::<slow>(&pool, &calls, &message(event)).await.unwrap();
    }
    assert_eq!((calls.load(Ordering::Relaxed), total(&database).await), (3, 2));
}

async fn a_deadlock_loses_no_write(trigger: &str) {
    let (database, event) = (with_trigger(trigger).await, message("evt-1"));
    let mut holder = holding(&database, LOCK).await;
    // Only the handler's deadlock check may find the cycle.
    sqlx::raw_sql("SET LOCAL deadlock_timeout = '1 h'").execute(&mut holder).await.unwrap();
    let (applied, locked) = tokio::join!(apply::<locks_first>(&database.pool, &event), async {
        while sqlx::query_scalar("SELECT pg_try_advisory_xact_lock(1)")
            .fetch_one(&database.pool)
            .await
            .unwrap()
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        sqlx::query("SELECT pg_advisory_xact_lock(1)").execute(&mut holder).await
    });
    locked.unwrap();
    assert_eq!(kind(applied), FailureKind::Environment);
}

#[tokio::test]
async fn a_trigger_cannot_swallow_a_deadlock() {
    a_deadlock_loses_no_write("TRIGGER add AFTER INSERT ON effect").await;
}

#[tokio::test]
async fn a_deferred_trigger_cannot_swallow_a_deadlock() {
    a_deadlock_loses_no_write("CONSTRAINT TRIGGER add AFTER INSERT ON effect INITIALLY DEFERRED").await;
}

/// Returns a pool with one connection, whose probes connect under another login.
async fn rotated_pool(database: &mut Database<Store>) -> sqlx::PgPool {
    let old = database.pool_of_role(&[("lock_timeout", "1s")]).await.connect_options();
    let new = database.pool_of_role(&[]).await.connect_options();
    execute(
        database,
        &format!(
            "ALTER ROLE {0} NOSUPERUSER; GRANT pg_read_all_data, pg_write_all_data TO {0}",
            new.get_username()
        ),
    )
    .await;
    let pool =
        sqlx::postgres::PgPoolOptions::new().max_connections(1).connect_with((*old).clone()).await.unwrap();
    pool.set_connect_options((*new).clone());
    pool
}

#[tokio::test]
async fn a_probe_under_another_login_does_not_vouch_for_a_call() {
    #[idempotent(consumer = "rotated", key = header("event_id"))]
    async fn rotated(event: EventId, conn: &mut Connection) -> sqlx::Result<()> {
        plain(event, conn).await
    }

    let mut database = with_trigger("TRIGGER add AFTER INSERT ON effect").await;
    let pool = rotated_pool(&mut database).await;
    let holder = holding(&database, LOCK).await;
    let release = async {
        blocked(&database).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        holder.close().await.unwrap();
    };
    let event = message("evt-1");
    let (_first, ()) = tokio::join!(apply::<rotated>(&pool, &event), release);
    apply::<rotated>(&pool, &event).await.unwrap();
    assert_eq!((effects(&database).await.len(), total(&database).await), (1, 1));
}

#[tokio::test]
async fn the_lock_timeout_stays_while_probes_cannot_connect() {
    #[idempotent(consumer = "unwatched", key = header("event_id"))]
    async fn unwatched(EventId(seconds): EventId, conn: &mut Connection) -> sqlx::Result<()> {
        sqlx::query("SELECT pg_sleep($1::float8)").bind(seconds).execute(&mut *conn).await?;
        adds(conn).await
    }

    let mut database = with_total().await;
    let options = (*database.pool_of_role(&[("lock_timeout", "2s")]).await.connect_options()).clone();
    let pool =
        sqlx::postgres::PgPoolOptions::new().max_connections(1).connect_with(options.clone()).await.unwrap();
    pool.set_connect_options(options.database("missing"));
    // A slow call applies, and a quick one restores the timeout.
    for seconds in ["2.1", "0", "0.0", "0.00"] {
        apply::<unwatched>(&pool, &message(seconds)).await.unwrap();
    }
    let _holder = holding(&database, LOCK).await;
    let failure = apply::<unwatched>(&pool, &message("1")).await.unwrap_err();
    assert!(failure.to_string().contains("lock timeout"), "{failure}");
}
