//! A call goes unanswered, and later attempts fail for certain.

use handstamp::{BoxError, Effects, Job, Json, Outbox, idempotent, not_sent, reject};
use handstamp_tests::{Record, Running, eventually};

use crate::fixture::{SOON, WorkerFixture};

const PAYOUTS: [&str; 3] = ["lost-then-down", "lost-then-rejected", "down"];

async fn call_bank(payout: &str, is_repeat: bool) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    if payout.starts_with("lost") && !is_repeat {
        Err("no answer".into())
    } else if payout.ends_with("rejected") {
        Err(reject("the bank answered 400").into())
    } else {
        Err(not_sent("the bank answered 503").into())
    }
}

#[idempotent(
    consumer = "payouts", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, attempts = 2, retry_for = off, breaker = off
)]
async fn unscheduled(Json(payout): Json<String>, fx: &mut Effects) -> Result<(), BoxError> {
    call_bank(&payout, fx.call().may_have_acted).await
}

#[idempotent(
    consumer = "payouts", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, attempts = 1, breaker = off,
    retry_for = "1 hour"
)]
async fn scheduled(Json(payout): Json<String>, fx: &mut Effects) -> Result<(), BoxError> {
    call_bank(&payout, fx.call().may_have_acted).await
}

#[idempotent(
    consumer = "payouts", key = header("event_id"), effect = lease("60 seconds"), on_unknown = retry, attempts = 1, breaker = off,
    retry_for = "1 day"
)]
async fn repaired(_: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    Ok(())
}

/// Waits until the open dead letters have these payloads, reasons and last answers from the bank.
async fn until_parked(fixture: &WorkerFixture, expected: &[&str]) {
    const OPEN: &str = "
        SELECT concat_ws(' ', convert_from(payload, 'UTF8')::jsonb #>> '{}', reason,
                         substring(coalesce(replay_error, error) FROM 'the bank answered ([0-9]+)'))
        FROM handstamp.dead_letters WHERE closed_at IS NULL ORDER BY payload";
    eventually(SOON, async || {
        let open: Vec<String> = sqlx::query_scalar(OPEN).fetch_all(fixture.database.pool()).await?;
        anyhow::ensure!(open == expected, "{open:?}");
        Ok(())
    })
    .await;
}

const REJECTED: &str = "lost-then-rejected unknown 400";
const GIVEN_UP: [&str; 3] = ["down failed 503", "lost-then-down unknown 503", REJECTED];

async fn with_records() -> WorkerFixture {
    let fixture = WorkerFixture::new(1).await;
    fixture
        .topic
        .produce_all(PAYOUTS.map(|id| Record::new(format!("{id:?}")).header("event_id", id).key(id)))
        .await;
    fixture
}

#[tokio::test]
async fn a_record_with_an_unanswered_call_ends_as_unknown() {
    let fixture = with_records().await;
    let worker = Running::start(fixture.worker().consume::<unscheduled>(fixture.topic.name()));
    until_parked(&fixture, &GIVEN_UP).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn a_job_with_an_unanswered_call_ends_as_unknown() {
    let fixture = WorkerFixture::new(1).await;
    let worker = Running::start(fixture.worker().consume_enqueued::<unscheduled>());
    // The worker may not have registered the consumer yet.
    eventually(SOON, async || {
        let mut transaction = fixture.database.pool().begin().await?;
        let jobs = PAYOUTS.map(String::from).map(|payout| Job::new::<unscheduled>(&payout));
        Outbox::without_relay().submit_all(&mut transaction, jobs).await?;
        transaction.commit().await?;
        Ok(())
    })
    .await;
    until_parked(&fixture, &GIVEN_UP).await;
    worker.stop().await.unwrap();
}

#[tokio::test]
async fn retries_end_as_unknown_and_a_longer_window_resumes_them() {
    let fixture = with_records().await;
    let worker = Running::start(fixture.worker().consume::<scheduled>(fixture.topic.name()));
    until_parked(&fixture, &["down failed 503", "lost-then-down failed 503", REJECTED]).await;
    let age = "UPDATE handstamp.dead_letters SET retrying_since = retrying_since - interval '2 hours'";
    sqlx::query(age).execute(fixture.database.pool()).await.unwrap();
    until_parked(&fixture, &GIVEN_UP).await;
    worker.stop().await.unwrap();

    let worker = Running::start(fixture.worker().consume::<repaired>(fixture.topic.name()));
    until_parked(&fixture, &[REJECTED]).await;
    worker.stop().await.unwrap();
}
