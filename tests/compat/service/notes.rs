//! The worker for the jobs and events that SQL writes.

use handstamp::{BoxError, EventId, Kafka, Message, Worker, idempotent};
use sqlx::{PgConnection, PgPool};

use crate::broker::FileSink;
use crate::postgres::RECORD;

#[idempotent(consumer = "notes", key = header("event_id"), workers = 2)]
async fn notes(EventId(id): EventId, message: Message, conn: &mut PgConnection) -> Result<(), BoxError> {
    let headers = message.headers();
    let [payload, tenant] = [message.payload(), headers.get_all("tenant").flatten().next()]
        .map(|bytes| String::from_utf8_lossy(bytes.unwrap_or(b"-")));
    let effect = format!("notes:{id} {payload} {tenant}");
    sqlx::query(RECORD).bind(effect).bind(crate::build_label()).execute(conn).await?;
    Ok(())
}

pub async fn run_worker(pool: &PgPool, broker: &str) -> Result<(), BoxError> {
    let mut worker = Worker::builder(pool.clone())
        .kafka(Kafka::from_env()?)
        .consume_enqueued::<notes>()
        .publish_to("archive", FileSink::new(broker)?);
    // Asking for the outbox enables the relay to Kafka.
    let _outbox = worker.outbox();
    Box::pin(crate::serve(pool, worker, axum::Router::new)).await
}
