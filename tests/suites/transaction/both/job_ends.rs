//! An application follows a job to its end: its status, its cancellation and its failure job.

use handstamp::testing::{register, run_pending};
use handstamp::{
    BoxError, Inbox, Job, JobCancellation, JobFailure, JobRef, JobState, JobStatus, Json,
    ResubmissionRefused, Timer, Worker, apply, idempotent, reject,
};
use handstamp_inbox::calls::Verdict;
use handstamp_inbox::dead_letters::replay_plan::ReplayLimits;
use handstamp_inbox::dead_letters::{Selection, bulk_replay, replays};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::timers::admin::TimerFilter;
use handstamp_inbox::waiting::transitions::{mark_dead, replay_failed, resume_retries};
use handstamp_inbox::{consumers, jobs, timers};
use handstamp_tests::Running;

use super::handlers::record;
use super::jobs::submit;
use super::timers::{HOUR, OUTBOX, job, note, notes, prepared, skip_an_hour};
use super::{Connection, Store, effects, number, until_count};
use crate::database::Database;
use crate::messages::message;

#[idempotent(consumer = "payouts", key = header("event_id"), attempts = 1, retry_for = off, breaker = off, on_dead = refund)]
async fn pay(Json(cents): Json<u32>, conn: &mut Connection) -> Result<(), BoxError> {
    match cents {
        1 => Err("down".into()),
        2 => Err(reject("declined").into()),
        _ => Ok(record("paid", conn).await?),
    }
}

#[idempotent(consumer = "refunds", key = header("event_id"))]
async fn refund(Json(cents): Json<u32>, failure: JobFailure, conn: &mut Connection) -> sqlx::Result<()> {
    record(&format!("{} {cents} {}", failure.id, failure.reason), conn).await
}

async fn with_payouts(jobs: &[(&str, u32)]) -> Database<Store> {
    let database = prepared().await;
    register::<pay>(&database.pool).await.unwrap();
    for (id, cents) in jobs {
        submit(&database, Job::new::<pay>(cents).id(*id)).await;
    }
    database
}

/// Lets an id get several rows, as a program of 0.1 gives it.
async fn allow_copies(database: &Database<Store>, allows: bool) {
    let rule = if allows { "NULL" } else { "'refuse'" };
    super::execute(database, &format!("UPDATE {{job_options}} SET on_reuse = {rule}")).await;
}

/// Runs the due jobs, and returns all effects, sorted.
async fn run(database: &Database<Store>) -> Vec<String> {
    let worker = Worker::builder(database.pool.clone()).consume_enqueued::<note>();
    run_pending(&worker.consume_enqueued::<pay>().consume_enqueued::<refund>()).await.unwrap();
    let mut effects = effects(database).await;
    effects.sort();
    effects
}

async fn delay(database: &Database<Store>, job: Job) -> String {
    OUTBOX.schedule(&mut *database.pool.acquire().await.unwrap(), Timer::after(HOUR, job)).await.unwrap()
}

async fn status(database: &Database<Store>, id: &str) -> JobStatus {
    let mut connection = database.pool.acquire().await.unwrap();
    OUTBOX.job_status(&mut *connection, JobRef::new::<note>(id)).await.unwrap().unwrap()
}

async fn cancel(database: &Database<Store>, job: JobRef) -> JobCancellation {
    let mut transaction = database.pool.begin().await.unwrap();
    let answer = OUTBOX.cancel_job(&mut transaction, job).await.unwrap();
    transaction.commit().await.unwrap();
    answer
}

/// Submits a job alone, and then in one statement with another.
async fn assert_refused(database: &Database<Store>, job: Job) {
    for jobs in [vec![job.clone()], vec![job.clone().id("other"), job]] {
        let mut transaction = database.pool.begin().await.unwrap();
        let error = OUTBOX.submit_all(&mut transaction, jobs).await.unwrap_err();
        assert!(ResubmissionRefused::of(&error).is_some(), "{error}");
        transaction.rollback().await.unwrap();
    }
}

#[tokio::test]
async fn one_id_follows_a_job_from_its_timer_to_its_retry() {
    let database = prepared().await;
    let id = delay(&database, job("right").id("long".repeat(100))).await;
    assert_eq!(status(&database, &id).await.state, JobState::Waiting);
    skip_an_hour(&database).await;
    mark_dead(&database.pool, 1.into(), Reason::Failed, "down", 5, Some(HOUR)).await.unwrap();
    assert_eq!(status(&database, &id).await.state, JobState::Retrying);
    replay_failed(&database.pool, 1.into(), Reason::Rejected, "declined", None).await.unwrap();
    let JobStatus { state, attempts, last_error, may_have_acted, .. } = status(&database, &id).await;
    assert_eq!(
        (state, attempts, last_error.as_deref(), may_have_acted),
        (JobState::Failed, 6, Some("declined"), false)
    );

    let mut connection = database.pool.acquire().await.unwrap();
    assert!(OUTBOX.retry_job(&mut *connection, JobRef::new::<note>(&id)).await.unwrap());
    drop(connection);
    assert_eq!(run(&database).await, ["right"]);
    assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 0);
    let applied = status(&database, &id).await;
    let expected =
        r#"{"state":"applied","attempts":0,"last_error":null,"may_have_acted":false,"failure_job":null}"#;
    assert_eq!(serde_json::to_string(&applied).unwrap(), expected);
    assert_eq!(cancel(&database, JobRef::new::<note>(id)).await, JobCancellation::TooLate(applied));
}

#[tokio::test]
async fn a_job_in_doubt_is_neither_replaced_nor_cancelled() {
    let database = prepared().await;
    submit(&database, job("5").id("a")).await;
    mark_dead(&database.pool, 1.into(), Reason::Unknown, "lost", 1, None).await.unwrap();
    assert_refused(&database, job("999").id("a")).await;
    let answer = cancel(&database, JobRef::new::<note>("a")).await;
    std::assert_matches!(answer, JobCancellation::TooLate(JobStatus { may_have_acted: true, .. }));
}

#[idempotent(consumer = "withdrawals", key = header("event_id"))]
async fn withdraw(inbox: &mut Inbox<Store>) -> sqlx::Result<()> {
    let answer = inbox.cancel_job(JobRef::new::<note>("a")).await?;
    let state = inbox.job_status(JobRef::new::<note>("a")).await?.map(|status| status.state);
    record(&format!("{answer:?} {state:?}"), inbox).await
}

#[tokio::test]
async fn a_cancellation_commits_with_its_transaction_and_ends_every_copy() {
    let database = prepared().await;
    allow_copies(&database, true).await;
    for (text, id) in [("first", "a"), ("copy", "a"), ("next", "b")] {
        submit(&database, job(text).id(id).key("k")).await;
    }
    delay(&database, job("later").id("a")).await;
    let mut transaction = database.pool.begin().await.unwrap();
    let answer = OUTBOX.cancel_job(&mut transaction, JobRef::new::<note>("a")).await.unwrap();
    transaction.rollback().await.unwrap();
    assert_eq!((answer, notes(&database).await.len()), (JobCancellation::Cancelled, 3));

    apply::<withdraw>(&database.pool, &message("w")).await.unwrap();
    skip_an_hour(&database).await;
    assert_eq!(run(&database).await, ["Cancelled Some(Cancelled)", "next"]);
    std::assert_matches!(cancel(&database, JobRef::new::<note>("a")).await, JobCancellation::TooLate(_));
    for id in ["absent", "", "\0"] {
        assert_eq!(cancel(&database, JobRef::new::<note>(id)).await, JobCancellation::NotFound);
    }
}

#[tokio::test]
async fn a_worker_submits_one_failure_job_for_each_final_failure() {
    let database = with_payouts(&[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5)]).await;
    mark_dead(&database.pool, 4.into(), Reason::Crashed, "", 3, None).await.unwrap();
    mark_dead(&database.pool, 5.into(), Reason::Unknown, "lost", 1, None).await.unwrap();
    let worker = Running::start(
        Worker::builder(database.pool.clone()).consume_enqueued::<pay>().consume_enqueued::<refund>(),
    );
    until_count(&database, "effect", 4).await;
    worker.stop().await.unwrap();
    replays::drop_letters(&database.pool, &Selection::default()).await.unwrap_err();
    replays::drop_with_verdict(&database.pool, &Selection::default(), Some(Verdict::NotActed)).await.unwrap();
    assert_eq!(run(&database).await, ["a 1 failed", "b 2 rejected", "d 4 crashed", "e 5 cancelled", "paid"]);
}

#[tokio::test]
async fn only_a_replay_by_id_runs_a_job_after_its_failure_job() {
    let database = with_payouts(&[("a", 5)]).await;
    allow_copies(&database, true).await;
    submit(&database, Job::new::<pay>(&6).id("a")).await;
    allow_copies(&database, false).await;
    let pool = &database.pool;
    mark_dead(pool, 1.into(), Reason::Failed, "down", 5, Some(HOUR)).await.unwrap();
    assert_eq!(number(&database, "SELECT count(failure_job) FROM {dead_letters}").await, 0);
    replay_failed(pool, 1.into(), Reason::Failed, "down", None).await.unwrap();
    for cents in [5, 6, 7] {
        assert_refused(&database, Job::new::<pay>(&cents).id("a")).await;
    }
    resume_retries(pool, consumers::get(pool, "payouts").await.unwrap().id, HOUR).await.unwrap();
    let by_reason = Selection { reason: Some("failed".to_owned()), ..Selection::default() };
    assert_eq!(replays::request(pool, &by_reason).await.unwrap().undecided, [1]);
    assert_eq!(bulk_replay::request(pool, &[1]).await.unwrap().undecided, [1]);
    std::assert_matches!(cancel(&database, JobRef::new::<pay>("a")).await, JobCancellation::TooLate(_));
    assert_eq!(run(&database).await, ["a 5 failed"]);
    assert_eq!(number(&database, "SELECT count(replay_at) FROM {dead_letters}").await, 0);

    let by_id = Selection { letters: vec![1], ..Selection::default() };
    assert!(replays::request(pool, &by_id).await.unwrap_err().to_string().contains("has applied"));
    let confirmed = ReplayLimits { despite_failure_job: true, ..ReplayLimits::default() };
    replays::request_limited(pool, &by_id, confirmed).await.unwrap();
    assert_eq!(number(&database, "SELECT count(replay_at) FROM {dead_letters}").await, 1);
}

#[tokio::test]
async fn a_stopped_job_stays_stopped_however_its_running_retry_fails() {
    let database = with_payouts(&[("a", 5)]).await;
    let pool = &database.pool;
    mark_dead(pool, 1.into(), Reason::Failed, "down", 1, Some(HOUR)).await.unwrap();
    replays::cancel(pool, &Selection::default()).await.unwrap();
    for (reason, retry_in) in
        [(Reason::Failed, Some(HOUR)), (Reason::Rejected, None), (Reason::Unknown, None)]
    {
        replay_failed(pool, 1.into(), reason, reason.as_str(), retry_in).await.unwrap();
        let mut connection = pool.acquire().await.unwrap();
        let status = OUTBOX.job_status(&mut *connection, JobRef::new::<pay>("a")).await.unwrap().unwrap();
        assert_eq!(
            (status.state, status.last_error.as_deref(), status.failure_job),
            (JobState::Stopped, Some(reason.as_str()), None)
        );
    }
    replays::drop_with_verdict(pool, &Selection::default(), Some(Verdict::NotActed)).await.unwrap();
    assert_eq!(run(&database).await, ["a 5 cancelled"]);
}

#[tokio::test]
async fn only_an_operators_cancellation_of_an_unapplied_job_submits_the_failure_job() {
    let database = with_payouts(&[("applied", 4)]).await;
    let pool = &database.pool;
    run(&database).await;
    for id in ["applied", "own", "row"] {
        submit(&database, Job::new::<pay>(&4).id(id)).await;
    }
    delay(&database, Job::new::<pay>(&4).id("timer")).await;
    assert_eq!(cancel(&database, JobRef::new::<pay>("own")).await, JobCancellation::Cancelled);
    let rows = jobs::list(pool, jobs::JobFilter::default(), 0, 10).await.unwrap();
    jobs::cancel(pool, rows.iter().map(|row| row.id).collect()).await.unwrap();
    assert_eq!(timers::admin::cancel(pool, &TimerFilter::default(), false).await.unwrap().count, 1);
    assert_eq!(run(&database).await, ["paid", "row 4 cancelled", "timer 4 cancelled"]);
    assert_refused(&database, Job::new::<pay>(&4).id("row")).await;
}

#[tokio::test]
async fn a_confirmed_call_has_acted_although_its_handler_failed() {
    let database = with_payouts(&[("a", 5)]).await;
    super::execute(
        &database,
        "INSERT INTO {leases} (effect, consumer, confirmed, event_key, idempotency_key)
         SELECT event_key, consumer, true, event_key, 'payouts:a' FROM {dead_letters}",
    )
    .await;
    let in_doubt = handstamp_inbox::calls::rows_in_doubt(&database.pool, &[1]).await.unwrap().unwrap();
    assert_eq!(in_doubt[&1], "payouts:a");
    std::assert_matches!(cancel(&database, JobRef::new::<pay>("a")).await, JobCancellation::TooLate(_));
    mark_dead(&database.pool, 1.into(), Reason::Failed, "down", 1, None).await.unwrap();
    assert_eq!(run(&database).await, [""; 0]);
}

#[idempotent(consumer = "stalls", key = header("event_id"), attempts = 2, retry_for = off, breaker = off, timeout = "500 ms", on_dead = refund)]
async fn stall(_: Json<u32>, _: &mut Connection) -> sqlx::Result<()> {
    std::future::pending().await
}

#[tokio::test]
async fn a_job_that_keeps_timing_out_gets_a_failure_job() {
    let database = prepared().await;
    register::<stall>(&database.pool).await.unwrap();
    submit(&database, Job::new::<stall>(&5).id("a")).await;
    let worker = Running::start(
        Worker::builder(database.pool.clone()).consume_enqueued::<stall>().consume_enqueued::<refund>(),
    );
    until_count(&database, "effect", 1).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["a 5 failed"]);
}

#[tokio::test]
async fn a_worker_without_on_dead_cannot_suppress_the_failure_job_of_one_with_it() {
    let database = with_payouts(&[("a", 2)]).await;
    // The trigger does what that worker does when it starts, at the last possible moment.
    let forget = if <Store as sqlx::Database>::NAME == "PostgreSQL" {
        "CREATE FUNCTION forget() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN DELETE FROM {failure_handlers}; RETURN NULL; END';
         CREATE TRIGGER forget AFTER UPDATE OF reason ON {dead_letters} FOR EACH ROW EXECUTE FUNCTION forget()"
    } else {
        "CREATE TRIGGER forget AFTER UPDATE OF reason ON {dead_letters} BEGIN DELETE FROM {failure_handlers}; END"
    };
    super::execute(&database, forget).await;
    let worker = Running::start(
        Worker::builder(database.pool.clone()).consume_enqueued::<pay>().consume_enqueued::<refund>(),
    );
    until_count(&database, "effect", 1).await;
    worker.stop().await.unwrap();
    assert_eq!(effects(&database).await, ["a 2 rejected"]);
    assert_eq!(number(&database, "SELECT count(*) FROM {failure_handlers}").await, 0);
}

#[tokio::test]
async fn a_copy_that_commits_after_the_failure_job_does_not_run() {
    let database = with_payouts(&[]).await;
    allow_copies(&database, true).await;
    let mut slow = database.pool.begin().await.unwrap();
    OUTBOX.submit(&mut slow, Job::new::<pay>(&6).id("a")).await.unwrap();
    let give_up = async || {
        submit(&database, Job::new::<pay>(&5).id("a")).await;
        mark_dead(&database.pool, 2.into(), Reason::Failed, "down", 1, None).await.unwrap();
    };
    if super::CONCURRENT_WRITERS {
        give_up().await;
        slow.commit().await.unwrap();
    } else {
        slow.commit().await.unwrap();
        give_up().await;
    }
    assert_eq!(run(&database).await, ["a 5 failed"]);
}

#[idempotent(consumer = "entries", key = job_id, sequence(json("/version"), per = json("/account")))]
async fn post_entry(_: Json<serde_json::Value>, conn: &mut Connection) -> sqlx::Result<()> {
    record("posted", conn).await
}

#[tokio::test]
async fn a_job_in_a_sequence_is_not_cancelled_by_id() {
    let database = prepared().await;
    let pool = &database.pool;
    register::<post_entry>(pool).await.unwrap();
    for (id, version) in [("a", 1), ("b", 2)] {
        let entry = serde_json::json!({ "account": "x", "version": version });
        submit(&database, Job::new::<post_entry>(&entry).id(id)).await;
    }
    let first = JobRef::new::<post_entry>("a");
    let refusal = jobs::by_id::cancel_as_operator(pool, &first).await.unwrap_err();
    assert!(refusal.to_string().contains("set-version"), "{refusal}");
    let mut transaction = pool.begin().await.unwrap();
    let refusal = OUTBOX.cancel_job(&mut transaction, first).await.unwrap_err();
    assert!(refusal.to_string().contains("set-version"), "{refusal}");
    transaction.commit().await.unwrap();

    run_pending(&Worker::builder(pool.clone()).consume_enqueued::<post_entry>()).await.unwrap();
    assert_eq!(effects(&database).await, ["posted", "posted"]);
}
