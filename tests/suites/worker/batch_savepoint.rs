//! Large batches of a handler that takes `&mut PgTransaction` with `order = key`, whose calls share a savepoint.

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use handstamp::{BoxError, Json, WorkerError, idempotent, reject};
use handstamp_tests::{Record, Running, eventually, reached};
use sqlx::{Connection as _, PgConnection, PgTransaction};
use tokio::sync::Semaphore;

use crate::fixture::{SOON, WorkerFixture};

const KEYS: i64 = 64;
const MESSAGES: i64 = 50 * KEYS;
/// The first message to reach this place in a batch is the culprit.
const CULPRIT_PLACE: i32 = 50;
/// Time limits a batch, so on a slow machine this place suffices after a quarter of the messages.
const EARLY_PLACE: i32 = 5;
/// Enough to fail in a shared job, in the sub-lane's own batch, and alone.
const FAULTY_CALLS: u32 = 3;

/// The slow claim gives batches their longest time budget, so that they also grow on a busy machine.
const SCHEMA: &str = "
    CREATE TABLE entries (id bigserial, number int8 NOT NULL, batch text DEFAULT pg_current_xact_id()::text);
    CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.03); RETURN NULL; END $$;
    CREATE TRIGGER delay BEFORE INSERT ON handstamp.inbox FOR EACH STATEMENT EXECUTE FUNCTION delay()";

/// Each test has its own, because tests can share a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
enum Fault {
    None,
    Rejection,
    SwallowedError,
    NestedSavepoint,
    CancelledBegin,
    CancelledCommit,
    CancelledCommitAfterRollback,
    CancelledCommitOnConnection,
    CommitThenSavepoint,
    Hang,
}

/// Each fault's culprit, and its calls so far.
static CULPRITS: Mutex<BTreeMap<Fault, (i64, u32)>> = Mutex::new(BTreeMap::new());
/// Blocks until it is closed.
static HANG: Semaphore = Semaphore::const_new(0);

#[derive(Debug, serde::Deserialize)]
struct Entry {
    number: i64,
    fault: Fault,
}

#[idempotent(consumer = "entries", key = header("event_id"), batch = 500, order = key, attempts = 5, retry_for = off, breaker = off, timeout = "10 minutes")]
async fn post(Json(entry): Json<Entry>, transaction: &mut PgTransaction<'_>) -> Result<(), BoxError> {
    write(entry, transaction).await
}

#[idempotent(consumer = "entries", key = header("event_id"), batch = 500, order = key, attempts = 5, retry_for = off, breaker = off)]
async fn post_on_connection(Json(entry): Json<Entry>, connection: &mut PgConnection) -> Result<(), BoxError> {
    write(entry, connection).await
}

async fn write(Entry { number, fault }: Entry, connection: &mut PgConnection) -> Result<(), BoxError> {
    // Calls without a statement let a batch grow large on any machine.
    if fault == Fault::None && number % 9 != 0 {
        return Ok(());
    }
    let place = insert(connection, number).await?;
    let follows_rollback =
        matches!(fault, Fault::CancelledCommitAfterRollback | Fault::CancelledCommitOnConnection);
    // The fault recurs in every batch, so it meets the worker both before and after it takes precautions.
    if follows_rollback && (MESSAGES / 2..MESSAGES * 3 / 4).contains(&number) {
        match place {
            // sqlx leaves this savepoint defined, and gives the later one the same name.
            1 => connection.begin().await?.rollback().await?,
            10 => cancel_commit(connection).await?,
            _ => {}
        }
    }
    let Some(calls) = count_culprit_call(fault, number, place) else { return Ok(()) };
    match fault {
        Fault::Rejection => return Err(reject("the account is closed").into()),
        Fault::SwallowedError if calls <= FAULTY_CALLS => {
            drop(sqlx::query("SELECT 1 / 0").execute(connection).await);
        }
        Fault::NestedSavepoint => {
            // The entry remains once only if the first savepoint is undone and the second is kept.
            let mut undone = connection.begin().await?;
            insert(&mut undone, -1).await?;
            drop(sqlx::query("SELECT 1 / 0").execute(&mut *undone).await);
            undone.rollback().await?;
            sqlx::query("DELETE FROM entries WHERE number = $1 AND batch = pg_current_xact_id()::text")
                .bind(number)
                .execute(&mut *connection)
                .await?;
            let mut kept = connection.begin().await?;
            insert(&mut kept, number).await?;
            kept.commit().await?;
        }
        Fault::CancelledBegin if calls <= FAULTY_CALLS => {
            // The server occasionally answers within one poll.
            while connection.begin().now_or_never().is_some() {}
        }
        Fault::CancelledCommit if calls == 1 => cancel_commit(connection).await?,
        Fault::CommitThenSavepoint => {
            sqlx::raw_sql("COMMIT; BEGIN; SAVEPOINT forgotten").execute(connection).await?;
        }
        Fault::Hang => drop(HANG.acquire().await),
        _ => {}
    }
    Ok(())
}

async fn cancel_commit(connection: &mut PgConnection) -> sqlx::Result<()> {
    while connection.begin().await?.commit().now_or_never().is_some() {}
    sqlx::query("SELECT 1").execute(connection).await.map(drop)
}

/// Writes an entry, and returns its place in the transaction.
async fn insert(connection: &mut PgConnection, number: i64) -> sqlx::Result<i32> {
    let statement = "INSERT INTO entries (number) VALUES ($1) RETURNING
        set_config('test.place', (concat('0', current_setting('test.place', true))::int4 + 1)::text, true)::int4";
    sqlx::query_scalar(statement).bind(number).fetch_one(connection).await
}

/// Returns the number of this call, if its message is the culprit.
fn count_culprit_call(fault: Fault, number: i64, place: i32) -> Option<u32> {
    let mut culprits = CULPRITS.lock().expect("no holder panics");
    if place == CULPRIT_PLACE || (place == EARLY_PLACE && number >= MESSAGES / 4) {
        culprits.entry(fault).or_insert((number, 0));
    }
    let (_, calls) = culprits.get_mut(&fault).filter(|found| found.0 == number)?;
    *calls += 1;
    Some(*calls)
}

/// Starts a worker on a backlog, and waits for the culprit. A message's number is its offset.
async fn start(fault: Fault) -> (WorkerFixture, Running, i64) {
    let fixture = WorkerFixture::new(1).await;
    sqlx::raw_sql(SCHEMA).execute(fixture.database.pool()).await.expect("the schema is valid");
    if fault == Fault::CommitThenSavepoint {
        // With a deferred trigger, every batch is inspected before its guard.
        let deferred = "CREATE CONSTRAINT TRIGGER delay AFTER DELETE ON entries INITIALLY DEFERRED
                        FOR EACH ROW EXECUTE FUNCTION delay()";
        sqlx::raw_sql(deferred).execute(fixture.database.pool()).await.expect("the trigger is valid");
    }
    let records = (0..MESSAGES).map(|number| {
        Record::new(format!(r#"{{"number":{number},"fault":"{fault:?}"}}"#))
            .header("event_id", format!("evt-{number}"))
            .key(format!("account-{}", number % KEYS))
    });
    fixture.topic.produce_all(records).await;
    let worker = fixture.worker().max_connections(4);
    let worker =
        Running::start(if matches!(fault, Fault::CancelledCommitOnConnection | Fault::CommitThenSavepoint) {
            worker.consume::<post_on_connection>(fixture.topic.name())
        } else {
            worker.consume::<post>(fixture.topic.name())
        });
    let (culprit, _) = eventually(SOON, async || {
        let culprit = CULPRITS.lock().expect("no holder panics").get(&fault).copied();
        if culprit.is_none() {
            reached(fixture.retained().await, MESSAGES)?;
        }
        culprit.context("no batch is large enough")
    })
    .await;
    (fixture, worker, culprit)
}

async fn entries(fixture: &WorkerFixture) -> Vec<i64> {
    let numbers = sqlx::query_scalar("SELECT number FROM entries ORDER BY id");
    numbers.fetch_all(&mut fixture.connect().await).await.expect("the server answers")
}

/// Returns a message and the later ones with its key.
fn rest_of_key(first: i64) -> Vec<i64> {
    (first..MESSAGES).filter(|number| number % KEYS == first % KEYS).collect()
}

/// Checks that exactly these messages end up parked, and every other is applied once and in its key's order.
async fn finish(fixture: &WorkerFixture, mut worker: Running, parked: &[i64]) {
    worker.until_committed(0, MESSAGES).await;
    worker.stop().await.expect("a clean stop");
    let offsets: Vec<_> = fixture.dead_letters().await.iter().filter_map(|letter| letter.offset).collect();
    assert_eq!(offsets, parked);
    let numbers = entries(fixture).await;
    for key in 0..KEYS {
        let applied: Vec<_> =
            numbers.iter().copied().filter(|number| number.rem_euclid(KEYS) == key).collect();
        let expected: Vec<_> =
            rest_of_key(key).into_iter().filter(|number| !parked.contains(number)).collect();
        assert_eq!(applied, expected, "key {key}");
    }
}

#[tokio::test]
async fn a_batch_above_48_has_one_subtransaction() {
    let (fixture, mut worker, _) = start(Fault::None).await;
    worker.until_committed(0, MESSAGES).await;
    let mut numbers = entries(&fixture).await;
    numbers.sort_unstable();
    assert_eq!(numbers, (0..MESSAGES).step_by(9).collect::<Vec<_>>());
    let largest = "SELECT (SELECT count(*) FROM handstamp.inbox WHERE xmin = batch::xid8::xid) FROM entries GROUP BY batch
                   HAVING count(*) > 1 AND count(DISTINCT xmin::text) = 1 ORDER BY 1 DESC LIMIT 1";
    let largest: i64 = sqlx::query_scalar(largest).fetch_one(&mut fixture.connect().await).await.unwrap();
    assert!(largest > 48, "{largest}");
}

#[tokio::test]
async fn a_rejection_parks_only_its_own_message() {
    let (fixture, worker, culprit) = start(Fault::Rejection).await;
    finish(&fixture, worker, &[culprit]).await;
    assert_eq!(fixture.dead_letters().await[0].reason, "rejected");
}

#[tokio::test]
async fn a_swallowed_sql_error_loses_no_write() {
    let (fixture, worker, _) = start(Fault::SwallowedError).await;
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn a_nested_savepoint_undoes_only_its_own_writes() {
    let (fixture, worker, _) = start(Fault::NestedSavepoint).await;
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn a_cancelled_begin_loses_no_write() {
    let (fixture, worker, _) = start(Fault::CancelledBegin).await;
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn other_keys_finish_while_one_hangs() {
    let (fixture, mut worker, culprit) = start(Fault::Hang).await;
    // The keys of its sub-lane wait with it.
    worker.until_done(usize::try_from(MESSAGES * 4 / 5).unwrap()).await;
    let applied = entries(&fixture).await;
    assert!(rest_of_key(culprit).iter().all(|number| !applied.contains(number)));
    assert!(fixture.committed(0).await.unwrap_or(0) <= culprit);
    HANG.close();
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn a_cancelled_nested_commit_loses_no_write() {
    let (fixture, worker, _) = start(Fault::CancelledCommit).await;
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn a_cancelled_commit_does_not_reach_the_savepoint_of_an_earlier_call() {
    let (fixture, worker, _) = start(Fault::CancelledCommitAfterRollback).await;
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn a_cancelled_commit_on_a_plain_connection_does_not_either() {
    let (fixture, worker, _) = start(Fault::CancelledCommitOnConnection).await;
    finish(&fixture, worker, &[]).await;
}

#[tokio::test]
async fn a_savepoint_does_not_hide_that_the_handler_committed() {
    let (_fixture, mut worker, _) = start(Fault::CommitThenSavepoint).await;
    let stopped = worker.ended().await.expect_err("it stops");
    std::assert_matches!(stopped, WorkerError::TransactionEnded { .. });
}
