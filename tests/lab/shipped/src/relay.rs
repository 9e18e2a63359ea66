use handstamp::{Kafka, Worker, WorkerError};
use sqlx::PgPool;

/// Relays the events that application code publishes, until SIGTERM.
///
/// # Errors
/// Those of the worker.
pub async fn relay_application(brokers: &str, pool: PgPool) -> Result<(), WorkerError> {
    let mut worker = Worker::builder(pool).kafka(Kafka::new(brokers));
    let _outbox = worker.outbox();
    worker.run().await
}
