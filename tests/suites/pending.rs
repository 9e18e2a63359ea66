//! `run_pending` and the functions that advance timers, on SQLite. The tests of `examples/service` use them on
//! PostgreSQL, and with a leased handler.

use std::time::Duration;

use handstamp::testing::{
    advance, advance_timers, enqueued, parked, published, run_pending, run_with_retries,
};
use handstamp::{
    BoxError, FailureKind, Inbox, Job, Json, Outbox, Record, Timer, Worker, WorkerBuilder, idempotent,
    postpone, reject,
};
use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqlitePoolOptions;
use sqlx::{Sqlite, SqliteConnection, SqlitePool};

const HOUR: Duration = Duration::from_hours(1);

#[derive(Deserialize, Serialize)]
enum Step {
    Publish,
    Schedule,
    Repeat,
    Reject,
    Postpone,
    Fail,
}

#[idempotent(consumer = "steps", key = header("event_id"))]
async fn perform(Json(step): Json<Step>, inbox: &mut Inbox<Sqlite>) -> Result<(), BoxError> {
    match step {
        Step::Publish => {
            inbox.publish(Record::to("unread")).await?;
            inbox.publish(Record::to("events").via("other")).await?;
            inbox.publish(Record::to("events").json(&1)?).await?
        }
        Step::Schedule => {
            inbox.schedule(Timer::after(HOUR, Record::to("unread"))).await?;
            inbox.schedule(Timer::after(HOUR, Job::new::<note>(&()))).await?
        }
        Step::Repeat => inbox.submit(Job::new::<perform>(&step)).await?,
        Step::Reject => return Err(reject("refused").into()),
        Step::Postpone => return Err(postpone(HOUR).into()),
        Step::Fail => return Err("broken".into()),
    };
    Ok(())
}

#[idempotent(consumer = "reactions", key = header("event_id"))]
async fn react(inbox: &mut Inbox<Sqlite>) -> sqlx::Result<()> {
    inbox.submit(Job::new::<note>(&())).await.map(drop)
}

#[idempotent(consumer = "notes", key = header("event_id"))]
async fn note(conn: &mut SqliteConnection) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO notes VALUES (1)").execute(conn).await.map(drop)
}

async fn worker_with(step: Step) -> Result<(SqlitePool, WorkerBuilder<Sqlite, ()>), BoxError> {
    let pool = SqlitePoolOptions::new().max_connections(1).connect("sqlite::memory:").await?;
    sqlx::query("CREATE TABLE notes (number INTEGER)").execute(&pool).await?;
    let worker = Worker::builder(pool.clone())
        .consume_enqueued::<perform>()
        .consume::<react>("events")
        .consume::<note>("events");
    assert_eq!(run_pending(&worker).await?, 0);
    let mut transaction = pool.begin().await?;
    Outbox::without_relay()
        .schedule(&mut transaction, Timer::after(Duration::ZERO, Job::new::<perform>(&step)))
        .await?;
    transaction.commit().await?;
    Ok((pool, worker))
}

#[tokio::test]
async fn a_chain_runs_to_its_end_and_leaves_unread_events() -> Result<(), BoxError> {
    let (pool, worker) = worker_with(Step::Publish).await?;
    assert_eq!(run_pending(&worker).await?, 4);
    assert_eq!(run_pending(&worker).await?, 0);
    assert_eq!(sqlx::query("SELECT * FROM notes").fetch_all(&pool).await?.len(), 2);
    let events = published(&pool).await?;
    let mut left: Vec<_> = events.iter().map(|event| (&*event.destination, &*event.topic)).collect();
    left.sort_unstable();
    assert_eq!(left, [("kafka", "unread"), ("other", "events")]);
    Ok(())
}

#[tokio::test]
async fn a_rejected_job_is_parked() -> Result<(), BoxError> {
    let (pool, worker) = worker_with(Step::Reject).await?;
    assert_eq!(run_pending(&worker).expect_parked(1).await?, 1);
    assert_eq!(parked(&pool).await?[0].reason, "rejected");
    assert_eq!(run_pending(&worker).await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_run_fails_unless_it_parks_as_many_as_expected() -> Result<(), BoxError> {
    let (_, worker) = worker_with(Step::Fail).await?;
    let error = run_with_retries(&worker).await.unwrap_err().to_string();
    assert!(error.contains("`steps`, failed: broken") && error.contains("expect_parked(1)"), "{error}");
    let (_, worker) = worker_with(Step::Schedule).await?;
    let error = run_pending(&worker).expect_parked(1).await.unwrap_err().to_string();
    assert!(error.contains("0 new dead letters instead of 1"), "{error}");
    Ok(())
}

#[idempotent(consumer = "accounts", key = header("event_id"))]
async fn book(Json(amount): Json<i32>, conn: &mut SqliteConnection) -> Result<(), BoxError> {
    match amount {
        0 => Err("broken".into()),
        ..0 => Err(reject("declined").into()),
        _ => Ok(sqlx::query("INSERT INTO notes VALUES (?)").bind(amount).execute(conn).await.map(drop)?),
    }
}

#[idempotent(consumer = "stored-accounts", key = header("event_id"), mode = stored)]
async fn book_stored(amount: Json<i32>, conn: &mut SqliteConnection) -> Result<(), BoxError> {
    book(amount, conn).await
}

#[tokio::test]
async fn a_key_waits_behind_its_dead_letter() -> Result<(), BoxError> {
    let events = [("a", "\"unreadable\""), ("a", "1"), ("b", "0"), ("b", "2"), ("c", "-1"), ("c", "3")];
    for (is_stored, reasons) in [
        (false, &["decode", "blocked", "failed", "blocked", "rejected"][..]),
        (true, &["decode", "failed", "rejected"]),
    ] {
        let (pool, _) = worker_with(Step::Publish).await?;
        let worker = Worker::builder(pool.clone());
        let worker = if is_stored {
            worker.consume::<book_stored>("accounts")
        } else {
            worker.consume::<book>("accounts")
        };
        let mut transaction = pool.begin().await?;
        for (key, payload) in events {
            Outbox::without_relay()
                .publish(&mut transaction, Record::to("accounts").key(key).payload(payload))
                .await?;
        }
        transaction.commit().await?;
        // This parks what cannot be read, and stops at the handler's error.
        assert_eq!(run_pending(&worker).await.unwrap_err().to_string(), "broken");
        let earlier = parked(&pool).await?.len();
        run_with_retries(&worker).expect_parked(reasons.len() - earlier).await?;
        assert_eq!(parked(&pool).await?.iter().map(|letter| &letter.reason).collect::<Vec<_>>(), reasons);
        assert_eq!(sqlx::query_scalar::<_, i32>("SELECT number FROM notes").fetch_all(&pool).await?, [3]);
    }
    Ok(())
}

#[tokio::test]
async fn a_run_does_not_warn_about_the_jobs_that_it_runs() -> Result<(), BoxError> {
    #[idempotent(consumer = "first-steps", key = job_id)]
    async fn first(inbox: &mut Inbox<Sqlite>) -> sqlx::Result<()> {
        inbox.submit(Job::new::<second>(&())).await.map(drop)
    }
    #[idempotent(consumer = "second-steps", key = job_id)]
    async fn second(conn: &mut SqliteConnection) -> sqlx::Result<()> {
        note(conn).await
    }

    let ((pool, _), logs) = (worker_with(Step::Publish).await?, handstamp_tests::Logs::capture());
    let worker = Worker::builder(pool.clone()).consume_enqueued::<first>().consume_enqueued::<second>();
    run_pending(&worker).await?;
    Outbox::without_relay().submit(&mut *pool.acquire().await?, Job::new::<first>(&())).await?;
    assert_eq!(run_pending(&worker).await?, 2);
    assert_eq!(logs.with("second-steps"), [""; 0]);
    Ok(())
}

#[tokio::test]
async fn a_postponed_job_waits_as_a_timer() -> Result<(), BoxError> {
    let (pool, worker) = worker_with(Step::Postpone).await?;
    assert_eq!(run_pending(&worker).await?, 1);
    assert_eq!(advance_timers(&pool, HOUR / 2).await?, 0);
    assert_eq!(advance_timers(&pool, HOUR / 2).await?, 1);
    assert_eq!(run_pending(&worker).await?, 1);
    assert_eq!(advance_timers(&pool, Duration::MAX).await?, 1);
    Ok(())
}

#[tokio::test]
async fn a_failed_job_is_reported_and_waits_for_its_own_worker() -> Result<(), BoxError> {
    let (pool, worker) = worker_with(Step::Fail).await?;
    assert_eq!(run_pending(&worker).await.unwrap_err().kind(), FailureKind::Handler);
    assert_eq!(run_pending(&Worker::builder(pool.clone()).consume_enqueued::<note>()).await?, 0);
    assert_eq!(enqueued::<perform>(&pool).await?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn an_endless_chain_names_its_consumer() -> Result<(), BoxError> {
    let (_, worker) = worker_with(Step::Repeat).await?;
    let error = run_pending(&worker).await.unwrap_err().to_string();
    assert!(error.contains("`steps` still has work"), "{error}");
    Ok(())
}

#[tokio::test]
async fn advance_fires_only_its_handlers_timers() -> Result<(), BoxError> {
    let (pool, worker) = worker_with(Step::Schedule).await?;
    run_pending(&worker).await?;
    advance::<react>(&pool, HOUR).await?;
    assert!(published(&pool).await?.is_empty());
    advance::<perform>(&pool, HOUR).await?;
    assert_eq!(published(&pool).await?.len(), 1);
    assert!(enqueued::<note>(&pool).await?.is_empty());
    advance::<note>(&pool, HOUR).await?;
    assert_eq!(enqueued::<note>(&pool).await?.len(), 1);
    Ok(())
}
