//! The test kit takes a job with an unanswered call to its end.

use handstamp::testing::{parked, run_with_retries};
use handstamp::{BoxError, Effects, Job, Worker, idempotent};
use tokio::task::yield_now;

use super::both::timers::OUTBOX;
use super::new_database;

#[idempotent(consumer = "repeated", key = job_id, effect = lease("5 minutes"), on_unknown = retry, attempts = 3, retry_for = off, breaker = off)]
async fn repeated(_: &mut Effects) -> Result<(), BoxError> {
    yield_now().await;
    Err("no answer".into())
}

#[idempotent(consumer = "checked", key = job_id, effect = lease("5 minutes"), check = has_acted)]
async fn checked(_: &mut Effects) -> Result<(), BoxError> {
    yield_now().await;
    Err("no answer".into())
}

async fn has_acted(_: &mut Effects) -> Result<bool, BoxError> {
    yield_now().await;
    Ok(true)
}

#[tokio::test]
async fn an_unanswered_call_is_checked_at_once_or_ends_as_unknown() {
    let database = new_database().await;
    let worker =
        Worker::builder(database.pool.clone()).consume_enqueued::<repeated>().consume_enqueued::<checked>();
    run_with_retries(&worker).await.unwrap();
    let jobs = vec![Job::new::<repeated>(&()), Job::new::<checked>(&())];
    OUTBOX.submit_all(&mut *database.pool.acquire().await.unwrap(), jobs).await.unwrap();
    assert_eq!(run_with_retries(&worker).expect_parked(1).await.unwrap(), 3 + 2);
    let dead = parked(&database.pool).await.unwrap();
    let dead: Vec<_> = dead.iter().map(|job| (&*job.consumer, &*job.reason)).collect();
    assert_eq!(dead, [("repeated", "unknown")]);
}
