//! Jobs with an external call and a failure job.

use handstamp::{BoxError, Effects, EventId, JobFailure, Json, Worker, idempotent};
use sqlx::{PgConnection, PgPool};

use crate::event::is_outage;
use crate::postgres::RECORD;

/// In an outage, the process exits during the call `calling`, and every other call gets no answer.
#[idempotent(consumer = "wires", key = job_id, effect = lease("10 seconds"), on_unknown = retry, attempts = 1, retry_for = off, breaker = off,
    on_dead = recalls)]
async fn wires(
    _: Json<serde_json::Value>,
    EventId(id): EventId,
    effects: &mut Effects,
) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    match (is_outage(), &*id) {
        (true, "calling") => std::process::exit(0),
        (true, _) => return Err("the bank did not answer".into()),
        (false, _) => {}
    }
    let key = effects.call().idempotency_key.clone();
    effects.execute(RECORD, (key, crate::build_label()));
    Ok(())
}

#[idempotent(consumer = "recalls", key = job_id)]
async fn recalls(
    _: Json<serde_json::Value>,
    failure: JobFailure,
    conn: &mut PgConnection,
) -> sqlx::Result<()> {
    let effect = format!("recalls:{}", failure.id);
    sqlx::query(RECORD).bind(effect).bind(crate::build_label()).execute(conn).await.map(drop)
}

/// In an outage, the failure jobs have no worker.
pub async fn run_worker(pool: &PgPool) -> Result<(), BoxError> {
    let worker = Worker::builder(pool.clone()).consume_enqueued::<wires>();
    let worker = if is_outage() { worker } else { worker.consume_enqueued::<recalls>() };
    Box::pin(crate::serve(pool, worker, axum::Router::new)).await
}
