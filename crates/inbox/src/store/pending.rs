//! Work that a handler left behind under options that it no longer has.

use sqlx::Pool;

use super::Store;
use super::consumers::ConsumerId;
use super::transaction::{acquire, within};
use crate::failure::{Failure, FailureKind};

/// Refuses a handler without `effect` while calls are open, because it would repeat them.
pub async fn require_no_calls<DB: Store>(pool: &Pool<DB>, name: &str, id: ConsumerId) -> Result<(), Failure> {
    if !within(DB::STATEMENT_TIMEOUT, DB::has_open_calls(&mut *acquire(pool).await?, id))
        .await
        .map_err(failed)?
    {
        return Ok(());
    }
    let text = format!(
        "`{name}` has unanswered external calls, which it would repeat without `effect = lease(…)`. Keep the option until \
         their messages are applied or dropped; `handstamp stats {name}` lists the calls"
    );
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Refuses a handler without `sequence` while events wait for earlier versions, because they would never run.
pub async fn require_no_early<DB: Store>(pool: &Pool<DB>, name: &str, id: ConsumerId) -> Result<(), Failure> {
    if !within(DB::STATEMENT_TIMEOUT, DB::has_unscheduled_early(&mut *acquire(pool).await?, id))
        .await
        .map_err(failed)?
    {
        return Ok(());
    }
    let text = format!(
        "`{name}` has events that wait for earlier versions, and without `sequence` they would never be applied. Keep the \
         option, or stop the old workers and schedule the events in arrival order with \
         `handstamp dlq replay --consumer {name} --reason early --no-wait`"
    );
    Err(Failure::new(FailureKind::Configuration, text))
}

/// Returns the partitions of a topic that have stored messages waiting.
pub async fn stored_partitions<DB: Store>(
    pool: &Pool<DB>,
    id: ConsumerId,
    topic: &str,
) -> Result<Vec<i32>, Failure> {
    within(DB::STATEMENT_TIMEOUT, DB::stored_partitions(&mut *acquire(pool).await?, id, topic))
        .await
        .map_err(failed)
}

/// Returns whether a queue has stored messages that a new message could overtake.
pub async fn has_stored<DB: Store>(pool: &Pool<DB>, id: ConsumerId, source: &str) -> Result<bool, Failure> {
    within(DB::STATEMENT_TIMEOUT, DB::has_stored(&mut *acquire(pool).await?, id, source))
        .await
        .map_err(failed)
}

fn failed(error: sqlx::Error) -> Failure {
    Failure::environment("checking for pending work", error)
}
