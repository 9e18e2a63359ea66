//! A timer's name reaches its job for as long as that waits.

use handstamp::testing::{advance_timers, run_pending};
use handstamp::{
    BoxError, Inbox, Job, JobCancellation, JobState, Json, Timer, TimerName, Worker, idempotent, postpone,
};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::transitions::{mark_dead, retry_later, set_running};

use super::handlers::record;
use super::timers::{HOUR, OUTBOX};
use super::{Store, effects, execute, new_database, number};
use crate::database::Database;

#[idempotent(consumer = "expiries", key = job_id)]
async fn expire(Json(text): Json<String>, inbox: &mut Inbox<Store>) -> Result<(), BoxError> {
    match &*text {
        "postpones" => return Err(postpone(9 * HOUR).into()),
        "repeats" => drop(inbox.schedule(timer("next").if_absent()).await?),
        "cancels" => std::assert_matches!(inbox.cancel_timer(name()).await?, JobCancellation::TooLate(_)),
        _ => {}
    }
    Ok(record(&text, inbox).await?)
}

fn name() -> TimerName {
    TimerName::job::<expire>("order-7")
}

fn timer(text: &str) -> Timer {
    Timer::after(HOUR, Job::new::<expire>(&text.to_owned())).name("order-7")
}

async fn schedule(database: &Database<Store>, timer: Timer) -> String {
    OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), timer).await.unwrap()
}

async fn cancel(database: &Database<Store>) -> JobCancellation {
    OUTBOX.cancel_timer(&mut *database.pool.acquire().await.unwrap(), name()).await.unwrap()
}

async fn run(database: &Database<Store>) -> Vec<String> {
    run_pending(&Worker::builder(database.pool.clone()).consume_enqueued::<expire>()).await.unwrap();
    effects(database).await
}

/// Returns a database whose timer has fired, and its job's id.
async fn fired(text: &str) -> (Database<Store>, String) {
    let database = new_database().await;
    run(&database).await;
    let id = schedule(&database, timer(text)).await;
    assert_eq!(advance_timers(&database.pool, HOUR).await.unwrap(), 1);
    match text {
        "postpones" => assert_eq!(run(&database).await, [""; 0]),
        "retries" => retry_later(&database.pool, 1, 1, "down", HOUR / 2).await.unwrap(),
        _ => {}
    }
    (database, id)
}

#[tokio::test]
async fn a_waiting_job_is_cancelled_moved_or_kept() {
    for text in ["waits", "retries", "postpones"] {
        let (database, id) = fired(text).await;
        assert_eq!(schedule(&database, timer("ignored").if_absent()).await, id);
        assert_eq!(number(&database, "SELECT count(*) FROM {timers}").await, 0);
        assert_eq!(cancel(&database).await, JobCancellation::Cancelled);
        assert_eq!(cancel(&database).await, JobCancellation::NotFound);
        assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 0);

        let (database, _) = fired(text).await;
        schedule(&database, timer("moved")).await;
        assert_eq!(run(&database).await, [""; 0]);
        advance_timers(&database.pool, 10 * HOUR).await.unwrap();
        assert_eq!(run(&database).await, ["moved"]);
    }
}

#[tokio::test]
async fn a_moved_timer_may_keep_its_id_and_frees_its_job_key() {
    let (database, _) = fired("waits").await;
    let job = |text: &str| Job::new::<expire>(&text.to_owned()).key("k");
    for text in ["first", "second"] {
        schedule(&database, Timer::after(HOUR, job(text).id("a")).name("order-7")).await;
        advance_timers(&database.pool, HOUR).await.unwrap();
    }
    OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job("behind")).await.unwrap();
    schedule(&database, Timer::after(HOUR, job("third").id("a")).name("order-7")).await;
    assert_eq!(run(&database).await, ["behind"]);
}

#[tokio::test]
async fn a_running_job_is_left_alone() {
    let (database, _) = fired("waits").await;
    set_running(&database.pool, 1, true).await.unwrap();
    assert!(
        matches!(cancel(&database).await, JobCancellation::TooLate(status) if status.state != JobState::Failed)
    );
    schedule(&database, timer("next").if_absent()).await;
    assert_eq!(number(&database, "SELECT count(*) FROM {timers}, {dead_letters}").await, 1);
}

#[tokio::test]
async fn a_job_may_set_or_cancel_its_own_name() {
    for (text, expected) in [("repeats", &["repeats", "next"][..]), ("cancels", &["cancels"])] {
        let (database, _) = fired(text).await;
        run(&database).await;
        advance_timers(&database.pool, HOUR).await.unwrap();
        assert_eq!(run(&database).await, expected);
    }
}

#[tokio::test]
async fn a_job_that_waits_for_a_deploy_neither_outlives_its_name_nor_swallows_a_timer() {
    let parked = async || {
        let (database, _) = fired("waits").await;
        mark_dead(&database.pool, 1.into(), Reason::Decode, "unreadable", 1, None).await.unwrap();
        execute(&database, "UPDATE {dead_letters} SET failed_build = 1 WHERE replay_at IS NULL").await;
        assert_eq!(number(&database, "SELECT count(failed_build) FROM {dead_letters}").await, 1);
        database
    };
    let database = parked().await;
    assert_eq!(cancel(&database).await, JobCancellation::Cancelled);
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 0);

    let database = parked().await;
    schedule(&database, timer("next").if_absent()).await;
    let left = "SELECT count(*) FROM {dead_letters} WHERE closed_at IS NULL AND failed_build IS NULL";
    assert_eq!(number(&database, left).await, 1);
    advance_timers(&database.pool, HOUR).await.unwrap();
    assert_eq!(run(&database).await, ["next"]);
}
