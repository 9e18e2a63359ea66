//! Jobs and events that wait for their time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use handstamp::testing::{enqueued, published, register};
use handstamp::{
    BoxError, EventId, Job, JobCancellation, Json, Outbox, Record, SeaOrmConnection, Timer, TimerName,
    Worker, apply, idempotent,
};
use handstamp_tests::{Running, eventually};
use sea_orm::{DatabaseConnection, TransactionTrait as _};
use tokio::time::sleep;
use uuid::Uuid;

use super::handlers::record;
use super::{Connection, Store, effects, execute, new_database, number, until_count};
use crate::database::{Database, WAIT_TIMEOUT};
use crate::messages::message;
use handstamp_inbox::timers::fire;

pub const HOUR: Duration = Duration::from_hours(1);
pub static OUTBOX: Outbox = Outbox::without_relay();

#[idempotent(consumer = "notes", key = header("event_id"))]
pub async fn note(Json(text): Json<String>, conn: &mut Connection) -> sqlx::Result<()> {
    record(&text, conn).await
}

pub fn job(text: &str) -> Job {
    Job::new::<note>(&text.to_owned())
}

/// Returns a database in which `note` is registered.
pub async fn prepared() -> Database<Store> {
    let database = new_database().await;
    register::<note>(&database.pool).await.unwrap();
    database
}

async fn schedule(database: &Database<Store>, timer: Timer) -> sqlx::Result<String> {
    OUTBOX.schedule(&mut *database.pool.acquire().await?, timer).await
}

async fn cancel(database: &Database<Store>, timer: TimerName) -> sqlx::Result<bool> {
    Ok(OUTBOX.cancel_timer(&mut *database.pool.acquire().await?, timer).await? == JobCancellation::Cancelled)
}

/// Moves the timers an hour and a second closer, and fires those that are then due.
pub async fn skip_an_hour(database: &Database<Store>) {
    execute(database, "UPDATE {timers} SET due_ms = due_ms - 3601000").await;
    fire(&database.pool, 0).await.unwrap();
}

pub async fn notes(database: &Database<Store>) -> Vec<String> {
    enqueued::<note>(&database.pool).await.unwrap().iter().map(|job| job.json().unwrap()).collect()
}

#[tokio::test]
async fn two_movers_fire_each_uncancelled_timer_once_and_never_early() {
    let database = new_database().await;
    let (start, step) = (SystemTime::now() + Duration::from_millis(300), Duration::from_millis(10));
    let mut transaction = database.pool.begin().await.unwrap();
    for index in 0..60_u32 {
        // The outbox would show a repeat, which the jobs' table absorbs.
        let timer = Timer::at(start + step * index, Record::to("events").json(&index).unwrap());
        OUTBOX.schedule(&mut transaction, timer.name(index.to_string())).await.unwrap();
    }
    transaction.commit().await.unwrap();
    let mover = async || {
        eventually(WAIT_TIMEOUT, async || {
            for due in fire(&database.pool, 0).await? {
                assert!(
                    (start..=SystemTime::now())
                        .contains(&(UNIX_EPOCH + Duration::from_millis(due.unsigned_abs())))
                );
            }
            anyhow::ensure!(number(&database, "SELECT count(*) FROM {timers}").await == 0);
            Ok(())
        })
        .await;
    };
    let mut expected = Vec::new();
    tokio::join!(mover(), mover(), async {
        for index in 0..60_u32 {
            sleep((start + step * (index + 1)).duration_since(SystemTime::now()).unwrap_or_default()).await;
            if index % 2 == 1
                || !cancel(&database, TimerName::event("events", index.to_string())).await.unwrap()
            {
                expected.push(index);
            }
        }
    });
    let events = published(&database.pool).await.unwrap();
    let mut fired: Vec<u32> = events.iter().map(|event| event.message.json().unwrap()).collect();
    fired.sort_unstable();
    assert_eq!(fired, expected);
}

#[tokio::test]
async fn a_worker_runs_past_timers_and_wakes_for_new_ones() {
    let database = prepared().await;
    schedule(&database, Timer::after(HOUR, job("future"))).await.unwrap();
    for time in [UNIX_EPOCH - HOUR, SystemTime::now() - HOUR] {
        schedule(&database, Timer::at(time, job("past"))).await.unwrap();
    }
    let worker = Running::start(Worker::builder(database.pool.clone()).consume_enqueued::<note>());
    until_count(&database, "effect", 2).await;
    let (started, delay) = (SystemTime::now(), Duration::from_millis(700));
    schedule(&database, Timer::after(delay, job("soon"))).await.unwrap();
    until_count(&database, "effect", 3).await;
    assert!(started.elapsed().unwrap() >= delay);
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["past", "past", "soon"]);
}

#[tokio::test]
async fn a_name_replaces_and_cancels_only_its_own_recipients_timer() {
    let database = prepared().await;
    for timer in [
        Timer::after(Duration::ZERO, job("old")),
        Timer::after(HOUR, job("new")),
        Timer::after(HOUR, Record::to("notes")),
        Timer::after(HOUR, Record::to("notes").via("sqs")),
        Timer::after(HOUR, Record::to("others")),
    ] {
        schedule(&database, timer.name("a")).await.unwrap();
    }
    assert!(fire(&database.pool, 0).await.unwrap().is_empty());
    assert!(!cancel(&database, TimerName::untyped_job("unknown", "a")).await.unwrap());
    for was_waiting in [true, false] {
        assert_eq!(cancel(&database, TimerName::event_via("sqs", "notes", "a")).await.unwrap(), was_waiting);
    }
    skip_an_hour(&database).await;
    assert_eq!(notes(&database).await, ["new"]);
    assert!(!cancel(&database, TimerName::event("notes", "a")).await.unwrap());
    assert_eq!(number(&database, "SELECT count(*) FROM {outbox}").await, 2);
}

#[tokio::test]
async fn a_rollback_undoes_setting_replacing_and_cancelling() {
    let database = prepared().await;
    for name in ["a", "b"] {
        schedule(&database, Timer::after(HOUR, job(name)).name(name)).await.unwrap();
    }
    let mut transaction = database.pool.begin().await.unwrap();
    assert_eq!(
        OUTBOX.cancel_timer(&mut transaction, TimerName::job::<note>("a")).await.unwrap(),
        JobCancellation::Cancelled
    );
    for name in ["b", "c"] {
        OUTBOX.schedule(&mut transaction, Timer::after(HOUR, job("undone")).name(name)).await.unwrap();
    }
    transaction.rollback().await.unwrap();
    skip_an_hour(&database).await;
    assert_eq!(notes(&database).await, ["a", "b"]);
}

#[tokio::test]
async fn an_invalid_timer_is_refused_when_it_is_set() {
    let database = prepared().await;
    let named = |name: &str| Timer::after(HOUR, job("")).name(name);
    for (timer, expected) in [
        (named(""), "1 to 512 bytes"),
        (named("a\0"), "no NUL"),
        (named(&"n".repeat(513)), "1 to 512 bytes"),
        (Timer::after(Duration::MAX, job("")), "check the unit"),
        (Timer::after(HOUR, Job::untyped("unknown", &0)), "no consumer `unknown`"),
        (Timer::after(HOUR, job("").header("event_id", "a")), "a job for `notes` is invalid"),
        (Timer::after(HOUR, Record::to("events").via("a b")), "invalid destination"),
    ] {
        let error = schedule(&database, timer).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    cancel(&database, TimerName::job::<note>("")).await.unwrap_err();
    schedule(&database, named(&"n".repeat(512))).await.unwrap();
    assert_eq!(number(&database, "SELECT count(*) FROM {timers}").await, 1);
}

#[tokio::test]
async fn an_event_keeps_its_contents_and_an_id_with_the_due_time() {
    let database = new_database().await;
    let due = SystemTime::now() + HOUR;
    for (destination, payload) in [("kafka", None), ("sqs", Some(&b"\xff\0"[..]))] {
        let event = payload
            .into_iter()
            .fold(Record::to("events").via(destination).key("k").header("a", "b"), Record::payload);
        let timer = if payload.is_some() { Timer::at(due, event) } else { Timer::after(HOUR, event) };
        let id = schedule(&database, timer).await.unwrap();
        let (seconds, _) = Uuid::parse_str(&id).unwrap().get_timestamp().unwrap().to_unix();
        assert!(seconds.abs_diff(due.duration_since(UNIX_EPOCH).unwrap().as_secs()) < 60);
        skip_an_hour(&database).await;
        let events = published(&database.pool).await.unwrap();
        let sent = &events.iter().find(|event| event.destination == destination).unwrap().message;
        assert_eq!((sent.key(), sent.payload()), (Some(&b"k"[..]), payload));
        assert!(sent.headers().get_all("event_id").eq([Some(id.as_bytes())]));
        assert!(sent.headers().get_all("a").eq([Some(&b"b"[..])]));
    }
}

#[tokio::test]
async fn follow_up_work_commits_with_sea_orms_transaction() {
    let database = prepared().await;
    schedule(&database, Timer::after(HOUR, job("cancelled")).name("a")).await.unwrap();
    let orm = DatabaseConnection::from(database.pool.clone());
    for commits in [false, true] {
        let mut transaction = orm.begin().await.unwrap();
        OUTBOX.publish(&mut transaction, Record::to("events")).await.unwrap();
        OUTBOX.submit(&mut &transaction, job("now")).await.unwrap();
        OUTBOX.schedule(&mut transaction, Timer::after(HOUR, job("later"))).await.unwrap();
        OUTBOX.schedule(&mut transaction, Timer::after(HOUR, Record::to("events"))).await.unwrap();
        assert_eq!(
            OUTBOX.cancel_timer(&mut transaction, TimerName::job::<note>("a")).await.unwrap(),
            JobCancellation::Cancelled
        );
        if commits { transaction.commit().await } else { transaction.rollback().await }.unwrap();
    }
    skip_an_hour(&database).await;
    assert_eq!(notes(&database).await, ["now", "later"]);
    assert_eq!(published(&database.pool).await.unwrap().len(), 2);
}

#[idempotent(consumer = "plans", key = header("event_id"))]
async fn plan(EventId(id): EventId, db: &SeaOrmConnection<'_, Store>) -> Result<(), BoxError> {
    let was_waiting = db.cancel_timer(TimerName::job::<note>("a")).await? == JobCancellation::Cancelled;
    db.submit(job(&was_waiting.to_string())).await?;
    db.schedule(Timer::after(HOUR, job(&id)).name(&id)).await?;
    if id == "failing" { Err("no".into()) } else { Ok(()) }
}

#[tokio::test]
async fn a_handlers_timers_commit_with_its_message() {
    let database = prepared().await;
    for id in ["a", "failing", "b", "a"] {
        assert_eq!(apply::<plan>(&database.pool, &message(id)).await.is_err(), id == "failing");
    }
    skip_an_hour(&database).await;
    assert_eq!(notes(&database).await, ["false", "true", "b"]);
}
