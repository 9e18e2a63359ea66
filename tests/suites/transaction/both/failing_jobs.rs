//! The test kit takes a failing job to its end.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use handstamp::testing::{enqueued, parked, run_pending, run_with_retries};
use handstamp::{
    BoxError, EventId, FailureKind, Job, JobFailure, Json, State, Worker, WorkerBuilder, idempotent, reject,
    retry_after,
};

use super::handlers::record;
use super::timers::OUTBOX;
use super::{Connection, Store, effects, new_database, number};
use crate::database::Database;

/// The job id of each call, which is one letter.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<String>>);

impl Calls {
    /// Fails the first `failures` calls of a job.
    fn make(&self, id: &str, failures: usize) -> Result<(), BoxError> {
        self.0.lock().unwrap().push_str(id);
        if self.ids().matches(id).count() > failures { Ok(()) } else { Err("broken".into()) }
    }

    fn ids(&self) -> String {
        self.0.lock().unwrap().clone()
    }
}

#[idempotent(consumer = "thrice", key = job_id, attempts = 3, retry_for = off, breaker = off)]
async fn thrice(
    EventId(id): EventId,
    Json(failures): Json<usize>,
    State(calls): State<Calls>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    record(&id, conn).await?;
    calls.make(&id, failures)
}

#[idempotent(consumer = "for-a-day", key = job_id)]
async fn for_a_day(
    EventId(id): EventId,
    Json(failures): Json<usize>,
    State(calls): State<Calls>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    record(&id, conn).await?;
    calls.make(&id, failures).map_err(|error| retry_after(Duration::from_hours(10), error).into())
}

#[idempotent(consumer = "payouts", key = job_id, attempts = 2, breaker = off, retry_for = "1 hour", on_dead = refund)]
async fn pay(Json(is_declined): Json<bool>, conn: &mut Connection) -> Result<(), BoxError> {
    record("paid", conn).await?;
    if is_declined {
        return Err(reject("declined").into());
    }
    Err(retry_after(Duration::from_hours(2), "down").into())
}

#[idempotent(consumer = "refunds", key = job_id)]
async fn refund(
    Json(is_declined): Json<bool>,
    failure: JobFailure,
    conn: &mut Connection,
) -> sqlx::Result<()> {
    record(&format!("{} {is_declined} {}", failure.id, failure.reason), conn).await
}

async fn worker_with(jobs: Vec<Job>) -> (Database<Store>, WorkerBuilder<Store, Calls>, Calls) {
    let (database, calls) = (new_database().await, Calls::default());
    let worker = Worker::builder(database.pool.clone())
        .state(calls.clone())
        .consume_enqueued::<thrice>()
        .consume_enqueued::<for_a_day>()
        .consume_enqueued::<pay>()
        .consume_enqueued::<refund>();
    run_pending(&worker).await.unwrap();
    for job in jobs {
        OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await.unwrap();
    }
    (database, worker, calls)
}

#[tokio::test]
async fn a_failing_job_uses_its_attempts_and_blocks_only_its_key() {
    let key = &String::from("seller");
    let (database, worker, calls) = worker_with(vec![
        Job::new::<thrice>(&100).id("a").key(key),
        Job::new::<thrice>(&0).id("b").key(key),
        Job::new::<thrice>(&1).id("c"),
        Job::untyped("thrice", &"no number").id("d"),
    ])
    .await;
    // This uses no attempt.
    assert_eq!(run_pending(&worker).await.unwrap_err().kind(), FailureKind::Handler);
    assert_eq!(run_with_retries(&worker).expect_parked(2).await.unwrap(), 6);
    assert_eq!(run_with_retries(&worker).await.unwrap(), 0);
    assert_eq!(calls.ids(), "aacaca");
    assert_eq!(effects(&database).await, ["c"]);
    let reasons: Vec<_> = parked(&database.pool).await.unwrap().into_iter().map(|job| job.reason).collect();
    assert_eq!(reasons, ["failed", "decode"]);
    assert_eq!(enqueued::<thrice>(&database.pool).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_parked_job_is_retried_until_it_applies_or_its_day_ends() {
    let (database, worker, calls) = worker_with(vec![
        Job::new::<for_a_day>(&100).id("a"),
        Job::new::<for_a_day>(&6).id("b").key("seller"),
        Job::new::<for_a_day>(&0).id("c").key("seller"),
    ])
    .await;
    run_with_retries(&worker).expect_parked(1).await.unwrap();
    assert_eq!(calls.ids().matches('a').count(), 8, "five attempts, and retries after 10, 20 and 30 hours");
    assert_eq!(effects(&database).await, ["b", "c"]);
    let dead = "SELECT count(*) FROM {dead_letters} WHERE closed_at IS NULL AND replay_at IS NULL";
    assert_eq!(number(&database, dead).await, 1);
}

#[tokio::test]
async fn a_final_failure_runs_its_failure_job_once() {
    let jobs = vec![Job::new::<pay>(&true).id("a"), Job::new::<pay>(&false).id("b").key("seller")];
    let (database, worker, _) = worker_with(jobs).await;
    assert_eq!(
        run_with_retries(&worker).expect_parked(2).await.unwrap(),
        1 + 3 + 2,
        "a once, b thrice, and their refunds"
    );
    assert_eq!(run_with_retries(&worker).await.unwrap(), 0);
    assert_eq!(effects(&database).await, ["a true rejected", "b false failed"]);
}
