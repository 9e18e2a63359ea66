//! Records which consumer gets the failure jobs of another.

use sqlx::Pool;

use crate::db::{ConsumerId, Timed as _, acquire, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;

const STEP: &str = "registering `on_dead`";

/// Returns the id and the name of a consumer's failure handler.
pub(crate) async fn get<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
) -> Result<Option<(i16, String)>, Failure> {
    sql("SELECT c.id, c.name FROM handstamp.failure_handlers f JOIN handstamp.consumers c ON c.id = f.handler WHERE f.consumer = $1")
        .bind(consumer.0)
        .fetch_optional(&mut *acquire(pool).await?)
        .timed::<DB>(STEP)
        .await
}

pub(crate) async fn set<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: ConsumerId,
    handler: Option<ConsumerId>,
) -> Result<(), Failure> {
    let statement = match handler {
        Some(handler) => sql::<DB>(
            "INSERT INTO handstamp.failure_handlers (handler, consumer) VALUES ($1, $2)
             ON CONFLICT (consumer) DO UPDATE SET handler = excluded.handler",
        )
        .bind(handler.0),
        None => sql("DELETE FROM handstamp.failure_handlers WHERE consumer = $1"),
    };
    statement.bind(consumer.0).execute(&mut *acquire(pool).await?).timed::<DB>(STEP).await.map(drop)
}
