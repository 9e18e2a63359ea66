//! `retry_job` runs a failed job, and submitting its id again wakes a postponed one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use handstamp::testing::run_pending;
use handstamp::{BoxError, Job, JobRef, Json, State, Worker, idempotent, postpone, reject};

use super::handlers::record;
use super::number;
use super::timers::OUTBOX;
use super::{Connection, new_database};

#[idempotent(consumer = "repaired", key = header("event_id"))]
async fn repaired(
    Json(waits): Json<bool>,
    State(works): State<Arc<AtomicBool>>,
    conn: &mut Connection,
) -> Result<(), BoxError> {
    match (works.load(Ordering::Relaxed), waits) {
        (true, _) => Ok(record("", conn).await?),
        (false, true) => Err(postpone(Duration::from_hours(1)).into()),
        (false, false) => Err(reject("not yet").into()),
    }
}

#[tokio::test]
async fn a_rejected_or_postponed_job_runs_once_when_it_is_retried_or_submitted_again() {
    let job = |waits: bool, id: &str| Job::new::<repaired>(&waits).id(id);
    let jobs = [job(false, "a"), job(true, "b"), job(false, "c").key("c"), job(true, "d").key("d")];
    for together in [1, 4] {
        let (database, works) = (new_database().await, Arc::new(AtomicBool::new(false)));
        let worker =
            Worker::builder(database.pool.clone()).state(Arc::clone(&works)).consume_enqueued::<repaired>();
        run_pending(&worker).await.unwrap();
        for applied in [0, 4, 4] {
            for id in ["a", "c"] {
                OUTBOX
                    .retry_job(&mut *database.pool.acquire().await.unwrap(), JobRef::new::<repaired>(id))
                    .await
                    .unwrap();
            }
            for jobs in jobs.chunks(together) {
                OUTBOX.submit_all(&mut *database.pool.acquire().await.unwrap(), jobs.to_vec()).await.unwrap();
            }
            run_pending(&worker).expect_parked(if applied == 0 { 2 } else { 0 }).await.unwrap();
            assert_eq!(number(&database, "SELECT count(*) FROM effect").await, applied);
            works.store(true, Ordering::Relaxed);
        }
        assert_eq!(number(&database, "SELECT count(*) FROM {dead_letters}").await, 0);
    }
}
