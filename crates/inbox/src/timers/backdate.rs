//! Brings timers forward, for tests.

use std::time::Duration;

use sqlx::Pool;

use super::timing::DueTime;
use crate::db::{ConsumerId, Timed as _, sql};
use crate::failure::Failure;
use crate::transaction::{HOUSEKEEPING, Transaction, TransactionStore};
use crate::waiting::transitions;

/// Makes timers due earlier: all of them, or a consumer's jobs and the events that it scheduled. That includes
/// the ordered jobs that were postponed.
pub async fn backdate<DB: TransactionStore>(
    pool: &Pool<DB>,
    consumer: Option<ConsumerId>,
    duration: Duration,
) -> Result<(), Failure> {
    let mut transaction = Transaction::begin(pool, HOUSEKEEPING).await?;
    sql("
        UPDATE handstamp.timers
        SET due_ms = CASE WHEN due_ms = {repeats} THEN due_ms ELSE {greatest due_ms - $1, 0} END,
            next_ms = {greatest next_ms - $1, 0}, ahead_ms = ahead_ms + {least $1, next_ms}
        WHERE $2 OR consumer = $3 OR (consumer = 0 AND publisher = $3)")
    // Rounded as a timer's delay is, so that an equal duration always reaches it.
    .bind(DueTime::after(duration).delay_ms)
    .bind(consumer.is_none())
    .bind(consumer.map_or(0, |consumer| consumer.0))
    .execute(transaction.connection())
    .timed_by(HOUSEKEEPING, "backdating timers")
    .await?;
    transitions::backdate::<DB>(transaction.connection(), consumer, duration).await?;
    transaction.commit().await
}
