//! Work that a handler left behind under options that it no longer has.

use sqlx::Pool;

use crate::calls;
use crate::db::{ConsumerId, Timed as _, acquire, sql};
use crate::failure::{Failure, FailureKind};
use crate::transaction::TransactionStore;

/// Refuses a handler without `effect` while calls are open, because it would repeat them.
pub async fn require_no_calls<DB: TransactionStore>(
    connection: &mut DB::Connection,
    name: &str,
    id: ConsumerId,
) -> Result<(), Failure> {
    if !calls::has_open_calls::<DB>(connection, id).await? {
        return Ok(());
    }
    let text = format!(
        "`{name}` has unanswered external calls, which it would repeat without `effect = lease(…)`. Keep the option until \
         their messages are applied or dropped; `handstamp stats {name}` lists the calls"
    );
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Refuses a handler without `sequence` while events wait for earlier versions, because they would never run.
pub async fn require_no_early<DB: TransactionStore>(
    pool: &Pool<DB>,
    name: &str,
    id: ConsumerId,
) -> Result<(), Failure> {
    let has_early: bool = sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters
                       WHERE consumer = $1 AND reason = 'early' AND closed_at IS NULL
                         AND replay_at IS NULL)")
    .bind(id.0)
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>("checking for pending work")
    .await?;
    if !has_early {
        return Ok(());
    }
    let text = format!(
        "`{name}` has events that wait for earlier versions, and without `sequence` they would never be applied. Keep the \
         option, or stop the old workers and schedule the events in arrival order with \
         `handstamp dlq replay --consumer {name} --reason early --no-wait --yes`"
    );
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Returns the partitions of a topic that have stored messages waiting. Those that run a second time have no place to keep.
pub async fn stored_partitions<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    topic: &str,
) -> Result<Vec<i32>, Failure> {
    sql("
        SELECT DISTINCT partition FROM handstamp.dead_letters
        WHERE consumer = $1 AND topic = $2 AND reason = 'stored' AND replay_at IS NOT NULL
          AND closed_at IS NULL AND overtaken = 0")
    .bind(id.0)
    .bind(topic)
    .fetch_all(&mut *acquire(pool).await?)
    .timed::<DB>("checking for pending work")
    .await
}

/// Returns whether a queue has stored messages that a new message could overtake.
pub async fn has_stored<DB: TransactionStore>(
    pool: &Pool<DB>,
    id: ConsumerId,
    source: &str,
) -> Result<bool, Failure> {
    sql("
        SELECT EXISTS (SELECT 1 FROM handstamp.dead_letters d
                       WHERE consumer = $1 AND source = $2 AND reason = 'stored'
                         AND replay_at IS NOT NULL AND closed_at IS NULL AND order_key IS NOT NULL
                         AND NOT EXISTS (SELECT 1 FROM handstamp.blocked b
                                         WHERE b.consumer = d.consumer AND b.order_key = d.order_key))")
    .bind(id.0)
    .bind(source)
    .fetch_one(&mut *acquire(pool).await?)
    .timed::<DB>("checking for pending work")
    .await
}
