//! A shutdown waits for the grace period, and never counts as a job's crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use handstamp::testing::register;
use handstamp::{Job, State, Worker, idempotent};
use handstamp_tests::{Running, eventually, reached};
use sqlx::{PgConnection, Postgres};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::both::handlers::record;
use super::both::timers::OUTBOX;
use super::both::until_count;
use super::{effects, execute, new_database};
use crate::database::{Database, WAIT_TIMEOUT};

#[derive(Clone)]
struct Export {
    calls: Arc<AtomicUsize>,
    may_end: Arc<Semaphore>,
}

impl Export {
    async fn submitted(database: &Database<Postgres>) -> Self {
        register::<export>(&database.pool).await.unwrap();
        OUTBOX.submit(&mut *database.pool.acquire().await.unwrap(), Job::new::<export>(&())).await.unwrap();
        Self { calls: Arc::default(), may_end: Arc::new(Semaphore::new(0)) }
    }

    async fn until_calls(&self, calls: usize) {
        eventually(WAIT_TIMEOUT, async || reached(self.calls.load(Ordering::Relaxed), calls)).await;
    }
}

#[idempotent(consumer = "exports", key = header("event_id"), timeout = "10 minutes")]
async fn export(State(state): State<Export>, conn: &mut PgConnection) -> sqlx::Result<()> {
    state.calls.fetch_add(1, Ordering::Relaxed);
    drop(state.may_end.acquire().await);
    record("exported", conn).await
}

#[tokio::test]
async fn a_job_may_use_a_longer_grace_period_than_the_default() {
    let database = new_database().await;
    let state = Export::submitted(&database).await;
    let (stop, stopping) = oneshot::channel::<()>();
    let worker = Worker::builder(database.pool.clone()).state(state.clone()).consume_enqueued::<export>();
    let worker = worker.grace_period(Duration::MAX).with_graceful_shutdown(async { drop(stopping.await) });
    let mut worker = tokio::spawn(worker.run());
    state.until_calls(1).await;
    drop(stop);
    timeout(Duration::from_secs(12), &mut worker).await.unwrap_err();
    state.may_end.close();
    worker.await.unwrap().unwrap();
    assert_eq!(effects(&database).await, ["exported"]);
}

#[tokio::test]
async fn kills_during_shutdowns_never_add_up() {
    let database = new_database().await;
    let state = Export::submitted(&database).await;
    for deploy in 1..=4 {
        let worker = Worker::builder(database.pool.clone()).state(state.clone()).consume_enqueued::<export>();
        let mut worker = Running::with_long_drain(worker);
        state.until_calls(deploy).await;
        worker.ask_to_stop();
        // This is what a kill leaves: the lease, and no crash on top of it.
        until_count(&database, "{dead_letters} WHERE taken = 1", 1).await;
        worker.kill().await;
        eventually(WAIT_TIMEOUT, async || reached(Arc::strong_count(&state.calls), 1)).await;
        execute(&database, "UPDATE {dead_letters} SET replay_at = parked_at").await;
    }
}
