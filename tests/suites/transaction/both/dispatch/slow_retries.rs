//! New jobs share a single worker with retries that take longer than a leased job may wait.

use std::time::Duration;

use handstamp::testing::{MockBroker, register};
use handstamp::{Job, Json, Worker, idempotent};
use handstamp_ops::Intervals;
use handstamp_tests::{Running, eventually, reached};

use super::super::handlers::record;
use super::super::timers::OUTBOX;
use super::super::{Connection, effects, execute, new_database};
use crate::database::WAIT_TIMEOUT;

#[idempotent(consumer = "slow", key = job_id)]
async fn slow(Json(name): Json<String>, conn: &mut Connection) -> sqlx::Result<()> {
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    record(&name, conn).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_job_does_not_wait_for_other_keys_retries() {
    const RETRIES: usize = 16;
    const PLACES: usize = 5;
    let database = new_database().await;
    register::<slow>(&database.pool).await.unwrap();
    let submit = async |name: &str, key: usize| {
        let job = Job::new::<slow>(&name.to_owned()).key(key.to_string());
        OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await.unwrap();
    };
    for key in 0..RETRIES {
        submit("retry", key).await;
    }
    execute(&database, "UPDATE {dead_letters} SET attempts = 1").await;
    // A running worker would find the job at some later poll, so its place would depend on the machine's speed.
    submit("new", RETRIES).await;
    let worker = Worker::builder(database.pool.clone()).consume_enqueued::<slow>();
    let worker = Running::with_intervals(worker, Intervals::default());
    let has_new = |applied: &[String]| applied.iter().take(PLACES).any(|name| name == "new");
    eventually(WAIT_TIMEOUT, async || {
        let applied = effects(&database).await;
        reached(if has_new(&applied) { PLACES } else { applied.len().min(PLACES) }, PLACES)
    })
    .await;
    worker.stop().await.unwrap();
    let applied = effects(&database).await;
    assert!(has_new(&applied), "{applied:?}");
}

/// Such a handler leases several jobs, runs one at a time, and gives the others back.
#[tokio::test(flavor = "multi_thread")]
async fn a_kafka_handlers_new_jobs_and_retries_alternate() {
    const EACH: usize = 12;
    let (database, broker) = (new_database().await, MockBroker::start(&["events"]).unwrap());
    register::<slow>(&database.pool).await.unwrap();
    let submit = async |name: &str| {
        for _ in 0..EACH {
            let job = Job::new::<slow>(&name.to_owned());
            OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), job).await.unwrap();
        }
    };
    submit("retry").await;
    execute(&database, "UPDATE {dead_letters} SET attempts = 1").await;
    submit("new").await;
    let worker = Worker::builder(database.pool.clone()).kafka(broker.kafka()).consume::<slow>("events");
    let worker = Running::with_intervals(worker, Intervals::default());
    eventually(WAIT_TIMEOUT, async || reached(effects(&database).await.len().min(EACH), EACH)).await;
    worker.stop().await.unwrap();
    let applied = effects(&database).await;
    for name in ["new", "retry"] {
        assert!(applied.iter().filter(|applied| *applied == name).count() >= EACH / 4, "{applied:?}");
    }
}
