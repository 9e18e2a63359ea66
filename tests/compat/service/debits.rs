//! External calls whose dead letters hold their keys.

use handstamp::{BoxError, Effects, EventId, Kafka, Worker, idempotent};
use sqlx::PgPool;

use crate::event::is_outage;
use crate::postgres::RECORD;

#[idempotent(consumer = "debits", key = header("event_id"), effect = lease("10 seconds"), on_unknown = park)]
async fn debits(EventId(id): EventId, effects: &mut Effects) -> Result<(), BoxError> {
    call_bank(&id, effects).await
}

#[idempotent(consumer = "card-debits", key = header("event_id"), effect = lease("10 seconds"), on_unknown = park, order = key)]
async fn card_debits(EventId(id): EventId, effects: &mut Effects) -> Result<(), BoxError> {
    call_bank(&id, effects).await
}

/// In an outage, the call `unanswered` gets no answer.
async fn call_bank(id: &str, effects: &mut Effects) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    if is_outage() && id == "unanswered" {
        return Err("the bank did not answer".into());
    }
    let key = effects.call().idempotency_key.clone();
    effects.execute(RECORD, (key, crate::build_label()));
    Ok(())
}

pub async fn run_worker(pool: &PgPool, topic: &str) -> Result<(), BoxError> {
    let worker = Worker::builder(pool.clone())
        .kafka(Kafka::from_env()?)
        .group_for::<debits>(topic)
        .group_for::<card_debits>(format!("{topic}-cards"))
        .consumers(handstamp::consumers![debits => topic, card_debits => topic]);
    Box::pin(crate::serve(pool, worker, axum::Router::new)).await
}
