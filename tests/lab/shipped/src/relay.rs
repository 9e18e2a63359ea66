use handstamp::{Inbox, Kafka, Worker, WorkerError, idempotent};
use sqlx::{PgPool, Postgres};

/// Never called. It can publish, which makes its worker run the outbox relay.
#[idempotent(consumer = "publishing", key = header("event_id"))]
#[expect(clippy::unused_async, reason = "handlers are async, and this one has nothing to wait for")]
async fn publishing(_: &mut Inbox<Postgres>) -> sqlx::Result<()> {
    Ok(())
}

/// Relays the outbox until `stop` resolves. `topic` must be idle.
///
/// # Errors
/// Those of the worker.
pub async fn relay(
    brokers: &str,
    topic: &str,
    pool: PgPool,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), WorkerError> {
    let worker = Worker::builder(pool).kafka(Kafka::new(brokers)).group(topic).with_graceful_shutdown(stop);
    worker.consume::<publishing>(topic).run().await
}

/// Relays the events that application code publishes, until SIGTERM.
///
/// # Errors
/// Those of the worker.
pub async fn relay_application(brokers: &str, pool: PgPool) -> Result<(), WorkerError> {
    let mut worker = Worker::builder(pool).kafka(Kafka::new(brokers));
    let _outbox = worker.outbox();
    worker.run().await
}
